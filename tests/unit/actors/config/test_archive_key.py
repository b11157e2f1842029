"""The key of an archive comes from a setting or a file, and is never lost in silence."""

import pytest

from coterie import Config, ConfigError
from coterie.cli.run import configuration

KEY = "sesame-" * 5
NODE = {"node_id": "n1", "data_dir": "/var/lib/shop", "archive": "file:///mnt/shop"}
READERS = {
    "from_env": lambda: Config.from_env(**NODE, bootstrap=True),
    "for development": lambda: Config.from_env(archive=NODE["archive"]),
    "one host": lambda: Config.from_env(hosts="localhost", data_dir=NODE["data_dir"], archive=NODE["archive"]),
    "run": lambda: configuration({"id": "n1", "data": NODE["data_dir"], "archive": NODE["archive"]}),
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("variable", ["COTERIE_ARCHIVE_KEY", "COTERIE_ARCHIVE_KEY_FILE"])
def test_an_empty_variable_is_refused(monkeypatch, reader, variable):
    monkeypatch.setenv(variable, "")
    with pytest.raises(ConfigError, match=f"{variable}='': is set, but empty"):
        READERS[reader]()


def test_an_empty_keyword_is_refused():
    with pytest.raises(ConfigError, match="is set, but empty"):
        Config(**NODE, archive_key="")
    with pytest.raises(ConfigError, match="is set, but empty"):
        Config(**NODE, archive_key=KEY).replace(archive_key=" ")


def test_an_empty_variable_is_harmless_where_nothing_needs_it(monkeypatch):
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", "")
    assert Config.from_env().archive == ""
    assert Config.from_env(archive=NODE["archive"], archive_key=KEY).read_archive_key() == KEY


@pytest.mark.parametrize("reader", READERS)
def test_the_key_may_be_in_a_file(monkeypatch, tmp_path, reader):
    (tmp_path / "key").write_text(f"{KEY}\r\n")
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY_FILE", str(tmp_path / "key"))
    assert READERS[reader]().read_archive_key() == KEY


def test_a_variable_overrides_the_keyword_in_either_form(monkeypatch):
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", KEY)
    assert Config.from_env(archive=NODE["archive"], archive_key_file="/none").read_archive_key() == KEY


@pytest.mark.parametrize(("content", "cause"), [(None, "cannot be read"), ("", "at least 32"), ("sesame", "at least 32")])
def test_a_file_without_a_key_is_refused(tmp_path, content, cause):
    if content is not None:
        (tmp_path / "key").write_text(content)
    with pytest.raises(ConfigError, match=f"archive_key_file.*{cause}"):
        Config(**NODE, archive_key_file=tmp_path / "key").read_archive_key()


def test_a_key_in_place_of_its_file_is_not_shown():
    with pytest.raises(ConfigError) as raised:
        Config(**NODE, archive_key_file=KEY).read_archive_key()
    assert "sesame" not in str(raised.value)


def test_both_forms_together_are_refused():
    with pytest.raises(ConfigError, match="remove one of them"):
        Config(**NODE, archive_key=KEY, archive_key_file="/run/secrets/key")


def test_none_is_no_key():
    config = Config(**NODE, archive_key="none")
    assert (config.read_archive_key(), config.has_archive_key) == ("", False)
