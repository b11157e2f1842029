"""An operator finds what fills a disk, and makes room."""

import json
import time
from pathlib import Path

import pytest

from coterie import ActorOperator, ClusterActor, DiskFull, InvalidRequest, Rows
from coterie.actors.management.access import shown_status
from coterie.state.durable import full_disks
from coterie.testing import LocalCluster
from coterie.transport.tokens import Role
from tests.support.disk_space import Disk
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
RESERVE = 16 << 20
TEXT = "x" * 8000
CALLS: list[object] = []


class Meter(ClusterActor[int]):
    readings = Rows[int, str]()
    notes = Rows[str, int]()

    def add(self, text: str, count: int = 1) -> None:
        for _ in range(count):
            self.readings.append(text)

    def note(self, ids: list[str]) -> None:
        for each in ids:
            self.notes.put(each, 1)

    def reading(self, number: int) -> str | None:
        return self.readings.get(number)

    def count(self, text: str) -> None:
        self.state += 1

    def copy(self, number: int, gate: str) -> str | None:
        found = self.readings.get(number)
        CALLS.append(found)
        eventually(Path(gate).exists)
        self.readings.append(str(found))
        return found


@pytest.fixture
def disk(monkeypatch):
    return Disk(monkeypatch)


@pytest.fixture
def node(disk, tmp_path):
    with LocalCluster(1, directory=tmp_path, request_timeout=TIMEOUT, disk_reserve=RESERVE, trailing_bytes=1 << 20) as cluster:
        cluster["n1"].register(Meter, name="meter", each="key")
        yield cluster["n1"]


def meter(node, key="ada"):
    return node.actor_named("meter", Meter, key=key)


def refusal(node):
    try:
        meter(node, "probe").tell(Meter.count, "")
    except DiskFull as error:
        return str(error)
    return ""


def ids(node, name="readings"):
    return [each["id"] for each in node.actor_operator("meter").rows(name, key="ada", limit=1000)["items"]]


@pytest.mark.parametrize("free", [RESERVE * 3 // 8, RESERVE // 8], ids=["nearly full", "full"])
def test_an_operator_finds_and_deletes_the_rows_that_fill_the_disk(node, disk, caplog, free):
    def names_rows():
        # The node first makes room by itself, so the rows must fill that too.
        try:
            meter(node).tell(Meter.add, "x" * 100_000, 6)
        except DiskFull as error:
            warnings = " ".join(shown_status(node.status(), Role.READ).warnings)
            assert "'ada'" not in warnings
            return all("The largest data: the rows of the actor 'meter' (" in text for text in (str(error), warnings))
        return False

    for _ in range(48):
        meter(node).ask(Meter.add, "x" * 100_000, 6)
    disk.free = free
    eventually(names_rows)

    last = node.actor_operator("meter").rows("readings", key="ada", limit=1)["last"]
    arguments = "actors", "trim", "meter", "readings", "--key", "ada", "--before", str(last), "--output", "json"
    done = clusterctl(*arguments, "--addr", node.ref.addresses()["http"])
    assert json.loads(done.stdout) == {"deleted": last - 1}
    assert ids(node)[0] == last
    assert "trim-rows actor='meter'" in caplog.text and "'ada'" not in caplog.text
    eventually(lambda: not refusal(node))


def test_a_trim_deletes_only_the_rows_between_its_bounds(node, caplog):
    operator = node.actor_operator("meter")
    for _ in range(3):
        meter(node).ask(Meter.add, "a", 900)
    meter(node).ask(Meter.note, ["ant", "bee", "cat", "dog"])
    assert meter(node).ask(Meter.reading, 3) == "a"
    edition = operator.rows("readings", key="ada")["edition"]

    assert operator.trim("readings", key="ada", after=2, before=2700) == {"deleted": 2697}
    assert operator.trim("readings", key="ada", after=2, before=2700) == {"deleted": 0}
    assert operator.rows("readings", key="ada")["edition"] != edition
    assert meter(node).ask(Meter.reading, 3) is None
    assert operator.trim("readings", key="ada", after=2) == {"deleted": 1}
    meter(node).ask(Meter.add, "b")
    assert ids(node) == [1, 2, 2701]
    assert operator.trim("notes", key="ada", after="ant", before="dog") == {"deleted": 2}
    assert ids(node, "notes") == ["ant", "dog"]
    assert "dog" not in caplog.text
    for name, bounds, error in [("readings", {}, "give after"), ("readings", {"after": "x"}, "numbers"), ("typo", {"after": 0}, "no rows")]:
        with pytest.raises(InvalidRequest, match=error):
            operator.trim(name, key="ada", **bounds)


def test_a_call_that_has_read_a_trimmed_row_runs_again(node, tmp_path):
    CALLS.clear()
    meter(node).ask(Meter.add, "a", 2)
    reply = meter(node).submit(Meter.copy, 1, str(tmp_path / "gate"))
    eventually(lambda: CALLS)
    assert node.actor_operator("meter").trim("readings", key="ada", before=2) == {"deleted": 1}
    (tmp_path / "gate").touch()
    assert reply.get() is None
    assert CALLS == ["a", None]
    assert ids(node) == [2, 3]


def test_a_trim_of_many_steps_lets_a_running_call_begin_again_only_once(node, tmp_path):
    for _ in range(8):
        meter(node).ask(Meter.add, "x", 1000)
    CALLS.clear()
    reply = meter(node).submit(Meter.copy, 1, str(tmp_path / "gate"))
    eventually(lambda: CALLS)
    assert node.actor_operator("meter").trim("readings", key="ada", before=8000)["deleted"] == 7999
    (tmp_path / "gate").touch()
    assert (reply.get(), CALLS) == (None, ["x", None])


def test_an_import_on_a_full_disk_names_the_cause_and_frees_its_rows(node, disk, monkeypatch, tmp_path_factory):
    for _ in range(4):
        meter(node).ask(Meter.add, "secret" * 100, 300)
    operator = node.actor_operator("meter")
    lines = [line.replace('"ada"', '"bob"').replace("secret", "staged") for line in operator.export_keys()]
    send = ActorOperator._send

    def fill_the_disk(self, call):
        answer = send(self, call)
        disk.free = RESERVE // 2
        eventually(lambda: refusal(node))
        return answer

    with monkeypatch.context() as patch, pytest.raises(DiskFull, match="n1"):
        patch.setattr(ActorOperator, "_send", fill_the_disk)
        operator.import_keys(lines)
    disk.free = 1 << 30

    def stored_words():
        file = tmp_path_factory.mktemp("backup") / "file"
        assert clusterctl("backup", str(file), "--addr", node.ref.addresses()["http"]).returncode == 0
        return [word for word in (b"secret", b"staged") if word * 2 in file.read_bytes()]

    eventually(lambda: stored_words() == [b"secret"])


def test_a_full_disk_discards_the_rows_of_a_killed_import_but_not_of_a_slow_one(node, disk, monkeypatch, tmp_path_factory):
    monkeypatch.setattr(full_disks, "IMPORT_CHECK", 0.05)
    monkeypatch.setattr(full_disks, "IMPORT_PATIENCE", 0.5)
    for _ in range(2):
        meter(node).ask(Meter.add, "secret" * 100, 300)
    operator = node.actor_operator("meter")
    exported = list(operator.export_keys())
    send = ActorOperator._send

    def stored_words():
        file = tmp_path_factory.mktemp("backup") / "file"
        assert clusterctl("backup", str(file), "--addr", node.ref.addresses()["http"]).returncode == 0
        return [word for word in (b"killed", b"slowly") if word * 2 in file.read_bytes()]

    def die(self, call):
        monkeypatch.setattr(ActorOperator, "_send", None)  # A killed process can't ask for the discard.
        send(self, call)
        raise KeyboardInterrupt

    def pause(self, call):
        answer = send(self, call)
        end = time.monotonic() + 1
        eventually(lambda: time.monotonic() > end)
        return answer

    monkeypatch.setattr(ActorOperator, "_send", die)
    with pytest.raises(KeyboardInterrupt):
        operator.import_keys([line.replace('"ada"', '"bob"').replace("secret", "killed") for line in exported])
    monkeypatch.setattr(ActorOperator, "_send", pause)
    assert operator.import_keys([line.replace('"ada"', '"eve"').replace("secret", "slowly") for line in exported]).imported == 1
    assert stored_words() == [b"killed", b"slowly"]
    disk.free = RESERVE * 3 // 4
    eventually(lambda: stored_words() == [b"slowly"])
