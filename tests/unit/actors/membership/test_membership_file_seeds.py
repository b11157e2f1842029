"""Seeds from files and environment variables."""

from __future__ import annotations

import os

import pytest

from coterie.actors.membership.discovery import MAX_FILE_BYTES, FileSeeds
from coterie.actors.membership.seed_source import Found


@pytest.fixture
def path(tmp_path):
    return tmp_path / "seeds"


def seeds_of(path, variable="", environ=None):
    return FileSeeds(str(path), variable, 5.0, environ or {})


def test_lines_commas_and_comments_are_parsed(path):
    path.write_text("# ours\n10.0.0.1:7946\n\n  10.0.0.2:7946 , db-3:8946,  # two of them\n[::1]:7946\r\n10.0.0.1:7946\n")
    assert seeds_of(path).find() == Found(("10.0.0.1:7946", "10.0.0.2:7946", "db-3:8946", "[::1]:7946"))


def test_byte_order_mark_is_ignored(path):
    path.write_bytes(b"\xef\xbb\xbf10.0.0.1:7946\n")
    assert seeds_of(path).find() == Found(("10.0.0.1:7946",))


def test_invalid_lines_are_reported_and_the_others_used(path):
    path.write_text("10.0.0.1:7946\n10.0.0.2\n:7946, 10.0.0.3:7946, 10.0.0.4:0\n")
    found = seeds_of(path).find()
    assert found.seeds == ("10.0.0.1:7946", "10.0.0.3:7946")
    assert [problem.split(": ")[0] for problem in found.problems] == [f"{path}, line 2", f"{path}, line 3", f"{path}, line 3"]


def test_many_invalid_lines_are_counted(path):
    path.write_text("nonsense\n" * 100)
    problems = seeds_of(path).find().problems
    assert len(problems) == 6
    assert "95 more" in problems[-1]


def test_changed_file_is_read_at_the_next_call(path):
    path.write_text("a:1\nb:2")
    seeds = seeds_of(path)
    assert seeds.find().seeds == ("a:1", "b:2")
    path.write_text("b:2\nc:3")
    assert seeds.find() == Found(("b:2", "c:3"))


def delete_file(path):
    path.unlink()


def make_empty(path):
    path.write_text("# moved\n")


def make_binary(path):
    path.write_bytes(b"\xff\xfe\x00")


def make_directory(path):
    path.unlink()
    path.mkdir()


def make_pipe(path):
    path.unlink()
    os.mkfifo(path)


def make_huge(path):
    path.write_bytes(b"#" * (MAX_FILE_BYTES + 1))


def make_invalid(path):
    path.write_text("<html>503</html>")


@pytest.mark.parametrize("spoil", [delete_file, make_empty, make_binary, make_directory, make_pipe, make_huge, make_invalid])
def test_spoilt_file_keeps_the_last_seeds_and_is_reported(path, spoil):
    path.write_text("a:1")
    seeds = seeds_of(path)
    assert seeds.find() == Found(("a:1",))
    spoil(path)
    for _ in range(2):
        found = seeds.find()
        assert found.seeds == ("a:1",)
        assert str(path) in found.problems[0]
        assert "stay in use" in found.problems[-1]


@pytest.mark.parametrize("spoil", [delete_file, make_empty, make_binary, make_directory, make_pipe, make_huge, make_invalid])
def test_file_that_is_invalid_at_first_is_reported_and_read_once_repaired(tmp_path, path, spoil):
    path.write_text("")
    spoil(path)
    seeds = seeds_of(path)
    found = seeds.find()
    assert found.seeds == ()
    assert str(path) in found.problems[0]
    if path.is_dir():
        path.rmdir()
    path.unlink(missing_ok=True)
    path.write_text("a:1")
    assert seeds.find() == Found(("a:1",))


def test_pattern_follows_files_that_appear_and_disappear(tmp_path):
    seeds = seeds_of(tmp_path / "*.seeds")
    assert "no file matches" in seeds.find().problems[0]
    (tmp_path / "b.seeds").write_text("b:2")
    (tmp_path / "a.seeds").write_text("a:1, b:2")
    (tmp_path / "c.txt").write_text("c:3")
    assert seeds.find() == Found(("a:1", "b:2"))
    (tmp_path / "a.seeds").unlink()
    assert seeds.find() == Found(("b:2",))
    (tmp_path / "b.seeds").unlink()
    found = seeds.find()
    assert found.seeds == ("b:2",)
    assert "stay in use" in found.problems[0]


def test_environment_variable_replaces_the_file_while_it_is_set(path):
    path.write_text("a:1")
    environ = {"SEEDS": "b:2,c:3\nd:4"}
    seeds = seeds_of(path, "SEEDS", environ)
    assert seeds.find() == Found(("b:2", "c:3", "d:4"))
    environ["SEEDS"] = "b:2,nonsense"
    assert seeds.find().seeds == ("b:2",)
    assert "SEEDS, line 1" in seeds.find().problems[0]
    environ["SEEDS"] = "  "
    assert seeds.find() == Found(("a:1",))
    del environ["SEEDS"]
    assert seeds.find() == Found(("a:1",))


def test_unset_variable_without_a_file_is_reported(path):
    found = FileSeeds("", "SEEDS", 5.0, {}).find()
    assert found.seeds == ()
    assert "SEEDS is not set" in found.problems[0]
