"""One suite for both stores, and the refusals of a real bucket."""

from __future__ import annotations

import errno
import os
import secrets
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.node.archive.errors import Full
from coterie.node.archive.stores import ArchiveError, Store, Unreadable, open_store
from tests.support.seaweed import BUCKET, KEY_ID, SECRET, running_seaweed

both_stores = pytest.mark.parametrize("root", ["directory", pytest.param("bucket", marks=pytest.mark.ci)], indirect=True)
each_request = pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda store: store.put("a/b", b"x"), id="put"),
        pytest.param(lambda store: store.get("a/b"), id="get"),
        pytest.param(lambda store: store.names("a"), id="names"),
        pytest.param(lambda store: store.folders(""), id="folders"),
        pytest.param(lambda store: store.delete(["a/b"]), id="delete"),
    ],
)


@pytest.fixture(scope="module")
def seaweed():
    with running_seaweed() as server:
        yield server


@pytest.fixture
def root(request, tmp_path) -> str:
    """Return the URL of an empty archive."""
    if request.param == "directory":
        return f"file://{tmp_path}"
    request.getfixturevalue("seaweed")
    return f"s3://{BUCKET}/{secrets.token_hex(4)}/archive"


@pytest.fixture
def store(root) -> Store:
    return open_store(root)


@both_stores
@pytest.mark.parametrize("size", [0, 1, 20 << 20])
def test_another_client_reads_what_was_stored(root, store, size):
    data = os.urandom(size)
    store.put("one/bases/a.b-c_d", data)
    store.put("one/bases/a.b-c_d", data)  # A caller repeats an upload whose answer was lost.
    found = open_store(root).get("one/bases/a.b-c_d")
    assert type(found) is bytes
    assert found == data


@both_stores
def test_a_new_archive_is_empty(store):
    assert store.folders("") == []
    assert store.names("one") == []
    with pytest.raises(Unreadable, match="the object one/a is missing"):
        store.get("one/a")


@both_stores
def test_listings_are_sorted_and_end_with_their_folder(store):
    for name in ("one/z", "one/log/2", "one/log/10", "one/bases/1/a", "one/log-old/1", "one-more/a", "file"):
        store.put(name, b"x")
    assert store.names("one") == ["one/bases/1/a", "one/log-old/1", "one/log/10", "one/log/2", "one/z"]
    assert store.names("one/log") == ["one/log/10", "one/log/2"]
    assert store.folders("") == ["one", "one-more"]
    assert store.folders("one") == ["bases", "log", "log-old"]


@both_stores
def test_a_folder_in_the_root_goes_with_its_last_object(store):
    for name in ("one/log/1", "one/log/2", "two/log/1"):
        store.put(name, b"x")
    store.delete([])
    store.delete(["one/log/1", "one/log/never", "two/log/1"])
    assert store.names("one") == ["one/log/2"]
    assert store.folders("") == ["one"]


@both_stores
def test_threads_store_more_objects_than_one_request_lists_or_deletes(store):
    names = [f"one/log/{number:04}" for number in range(1010)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: store.put(name, b"x"), names))
    assert store.names("one") == names
    store.delete(names[1:])
    assert store.names("one") == names[:1]


@both_stores
def test_a_folder_is_deleted_with_all_its_objects(store):
    for name in ("one/log/1", "one/bases/2", "other/log/1"):
        store.put(name, b"x")
    store.delete_folder("one")
    assert (store.folders(""), store.names("other")) == (["other"], ["other/log/1"])


def test_an_upload_to_a_full_directory_leaves_no_folder(tmp_path, monkeypatch):
    def refuse(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("coterie.node.archive.stores.flush", refuse)
    with pytest.raises(Full, match="No space left"):
        open_store(tmp_path.as_uri()).put("one/log/0/1", b"x")
    assert list(tmp_path.iterdir()) == []


@both_stores
@each_request
def test_a_missing_root_never_looks_empty_and_is_not_created(root, use):
    store = open_store(f"{root}/unmounted" if root.startswith("file:") else "s3://missing/archive")
    with pytest.raises(ArchiveError, match=r"no such (directory|bucket)|check that the bucket exists") as raised:
        use(store)
    assert not isinstance(raised.value, Unreadable)
    with pytest.raises(ArchiveError, match=r"no such (directory|bucket)"):
        store.folders("")


@pytest.mark.ci
@each_request
@pytest.mark.parametrize("variable", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
def test_wrong_credentials_are_named_and_not_shown(seaweed, monkeypatch, variable, use):
    monkeypatch.setenv(variable, "MISTYPED")
    with pytest.raises(ArchiveError, match=f"credentials; check {variable}.*403") as raised:
        use(open_store(f"s3://{BUCKET}"))
    assert not isinstance(raised.value, Unreadable)
    shown = "".join(traceback.format_exception(raised.value))
    assert [each for each in (KEY_ID, SECRET, "MISTYPED") if each in shown] == []


FORKING = """
import gc, os, sys, threading
from coterie.node.archive.stores import ArchiveError, open_store

store = open_store(sys.argv[1])
store.put("a", b"parent")
stopping = threading.Event()

def read():
    while not stopping.is_set():
        assert store.get("a") == b"parent"

reader = threading.Thread(target=read)
reader.start()
for _ in range(10):
    if not (child := os.fork()):
        for use in (lambda: store.get("a"), lambda: open_store(sys.argv[1])):
            try:
                use()
            except ArchiveError as error:
                print(error, flush=True)
        del store
        gc.collect()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
stopping.set()
reader.join()
print(store.get("a"))
"""


@pytest.mark.ci
def test_a_forked_child_is_refused_and_its_parent_goes_on(seaweed):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, f"s3://{BUCKET}/forks"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    *refusals, last = ran.stdout.splitlines()
    assert ["was forked" in line and 'isolation="process"' in line for line in refusals] == [True] * 20
    assert last == "b'parent'"
