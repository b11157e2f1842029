"""The file with the credential of one host counts only while its node runs."""

import os
import shutil

import pytest

from coterie.transport.host_credential import CREDENTIAL_FILE, CredentialFile, HostCredential, RunningHost, read_credential

RUNNING = RunningHost(HostCredential("secret", "token", "localhost"), {"http": "127.0.0.1:17946"})


@pytest.fixture
def data(tmp_path):
    (directory := tmp_path / "data").mkdir()
    file = CredentialFile(directory, RUNNING.credential)
    file.write(RUNNING.addresses)
    yield directory
    file.close()


def test_only_the_owner_can_read_the_file(data):
    assert read_credential(data) == RUNNING
    assert (data / CREDENTIAL_FILE).stat().st_mode & 0o777 == 0o600


def test_the_file_of_a_killed_node_counts_as_absent(data, tmp_path):
    shutil.copy(data / CREDENTIAL_FILE, tmp_path)
    assert read_credential(tmp_path) is None


def test_root_follows_no_link_to_another_site(data, tmp_path):
    (tmp_path / CREDENTIAL_FILE).symlink_to(data / CREDENTIAL_FILE)
    assert read_credential(tmp_path) is None


def test_root_waits_for_no_pipe(tmp_path):
    os.mkfifo(tmp_path / CREDENTIAL_FILE)
    assert read_credential(tmp_path) is None
