"""`coterie recover --alone` on a damaged sole voter loses only what is damaged."""

from __future__ import annotations

import errno
import json
import os
import random
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.reader import Reader
from coterie.actors.disk.data_dir import read_node
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.build import build
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.node.maintenance.stopped import stopped_node
from coterie.proto.formats import FORMAT_15
from coterie.state.commands import PutKey
from coterie.state.durable.commands import BEGIN_FORMAT, SendMail
from coterie.state.durable.messages import Mail, ticket_of
from coterie.state.stores.commands import AddPart, IncrStored
from coterie.state.tasks.commands import EndAttempt, Enqueue, Work
from tests.support.cores.salvaging import BUDGET, LATER, NOW, History, contents, damage, flipped, state_in
from tests.support.cores.stored import change, fingerprints, make, rows

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]


def salvaged(path: Path) -> tuple[Path, set[tuple[str, str, str]]]:
    new = path.with_name("new")
    shutil.rmtree(new, ignore_errors=True)
    new.mkdir()
    losses = build(path, path / "buffer", new)
    assert [finding for finding in inspect(new).findings if finding.damage] == []
    return new, {loss[:3] for loss in losses}


def differences(history: History, path: Path) -> set[tuple[str, str, str]]:
    before = contents(history.state)
    with state_in(path) as state:
        after = contents(state)
    return {key for key in before | after if before.get(key) != after.get(key)}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
def test_each_damaged_row_costs_exactly_what_the_report_names(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    history = History()
    path = history.store(tmp_path / "n1")
    stored = dict(rows(path, "buffer", "rows 0"))
    assert {key[0] for key in stored} == set(b"taiderklvgsxpzSMOTXR")
    for key, value in stored.items():
        bad_key = flipped(key, rng)
        bad = (key, flipped(value, rng)) if bad_key in stored or rng.random() < 0.5 else (bad_key, value)
        change(path, "buffer", "rows 0", key, None)
        change(path, "buffer", "rows 0", *bad)
        new, losses = salvaged(path)
        named = {("stores" if table == "groups" else table, name, each) for table, name, each in losses}
        if named == {("stores", "results", "")}:  # no other row has the key of a group that never expires
            named = {("stores", "results", "chord")}
        assert differences(history, new) == named and len(named) <= 1, key
        if key[0] in b"iderklsxT":
            with state_in(new) as state:
                assert state.digest() == history.state.digest(), key
        change(path, "buffer", "rows 0", bad[0], None)
        change(path, "buffer", "rows 0", key, value)


def test_many_damaged_rows_leave_a_sound_state_with_all_other_tasks(tmp_path: Path) -> None:
    history = History()
    for seed in range(6):
        rng = random.Random(seed)
        path = history.store(tmp_path / str(seed))
        bad = rng.sample(rows(path, "buffer", "rows 0"), 25)
        for key, value in bad:
            change(path, "buffer", "rows 0", key, flipped(value, rng))
        for table, _, task in differences(history, salvaged(path)[0]):
            assert table != "tasks" or any(key[0] in b"ta" and task.encode() in key + value for key, value in bad), seed


@pytest.mark.parametrize(("queue", "text"), [("mail", b"body-1"), ("keyed", b"line-1"), ("keyed", b"line-2")])
def test_later_acknowledgements_end_the_same_tasks(tmp_path: Path, queue: str, text: bytes) -> None:
    history = History()
    history.do(Work(queue, "n1", "p", 2, 10, time=NOW))
    for number in (1, 2, 3):
        history.end(f"{queue}-{number}", "succeeded")
    path = history.store(tmp_path / "n1", unapplied=2)
    damage(path, b"t", text)
    new, losses = salvaged(path)
    assert losses == differences(history, new) == set()


def test_a_replay_and_a_salvage_apply_each_command_of_a_packed_record(tmp_path: Path) -> None:
    history = History()
    history.do(BEGIN_FORMAT[FORMAT_15](), Work("packed", "n1", "p", 2, 10, time=NOW))
    history.do_packed(*[Enqueue(name, "packed", b"", time=NOW) for name in "abcde"])
    history.do_packed(*[EndAttempt(name, history.state.revision, "succeeded", time=NOW) for name in "ab"])
    path = history.store(tmp_path / "n1")
    new, losses = salvaged(path)
    assert losses == set()
    for each in path, new:
        with state_in(each) as state:
            assert [state.tasks.records[name].state for name in "abcde"] == ["succeeded", "succeeded", "running", "running", "waiting"]


class WithModules(History):
    def before_commit(self) -> None:
        self.do(BEGIN_FORMAT[FORMAT_15](), Work("remove", "n1", "p", 1, 10, time=NOW, keep=0, module="files"))
        for name, module in (("failed", "files"), ("done", "files"), ("first", "accounts"), ("second", "accounts")):
            self.do(Enqueue(name, "remove", b"of-" + name.encode(), time=NOW, module=module, call=b"digest", id_lifetime=LATER - NOW))
        self.end("failed", "rejected")
        self.end("done", "succeeded")


def test_the_modules_the_ids_and_the_budget_of_tasks_outlast_a_restart_and_a_salvage(tmp_path: Path) -> None:
    history = WithModules()
    path = history.store(tmp_path / "n1")
    with state_in(path) as state:
        assert state.digest() == history.state.digest()
        assert state.tasks.queues["remove"].budgeted == {"files": state.tasks.budgeted_bytes} and state.tasks.keeps_failed
    damage(path, b"t", b"of-first")
    new, losses = salvaged(path)
    assert losses == differences(history, new) == {("tasks", "remove", "first")}
    with state_in(new) as state:
        assert state.tasks.next_ready(state.tasks.queues["remove"]).module == "accounts"
        assert state.tasks.budgeted_bytes == history.state.tasks.budgeted_bytes > 0
        assert state.tasks.look_up("done").is_gone


def test_later_commands_build_on_no_lost_value(tmp_path: Path) -> None:
    history = History()
    history.do(IncrStored("results", "count-1", BUDGET), AddPart("results", "chord", "c", b"1", BUDGET))
    history.do(PutKey("flags", "flag-1", b"refused", 0), PutKey("flags", "flag-2", b"new"))
    history.checkpoint(b'{"total":111}', 3)
    path = history.store(tmp_path / "n1")
    for row in ((b"v", b"count-1"), (b"z", b"flag-1"), (b"z", b"flag-2"), (b"p",), (b"S",), (b"M",)):
        damage(path, *row)
    new, losses = salvaged(path)
    assert losses == {
        ("stores", "results", "count-1"),
        ("maps", "flags", "flag-1"),
        ("groups", "results", "chord"),
        ("replies", "billing", "3"),
    }
    with state_in(new) as state:
        assert state.stores.value("results", "count-1") is state.maps.entry("flags", "flag-1") is None
        assert (state.maps.entry("flags", "flag-2").value, state.stores.group("results", "chord").missing) == (b"new", 1)
        assert (state.actors.state_of("billing"), state.actors["billing"].lost) == (b'{"total":111}', "")
        assert len(state.actors.outbox) == len(history.state.actors.outbox)


@pytest.mark.parametrize("topics", ["orders", ""])
def test_lost_key_without_a_name_stops_the_actors_that_read_topics(tmp_path: Path, topics: str) -> None:
    history = History()
    history.checkpoint(None, 3, topics=topics)
    path = history.store(tmp_path / "n1")
    key, value = next(row for row in rows(path, "buffer", "rows 0") if b"next:orders" in row[1])
    change(path, "buffer", "rows 0", key, None)
    change(path, "buffer", "rows 0", key[:-4] + bytes(4), bytes(len(value)))
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert bool(state.actors["billing"].lost) == (("actors", "billing", "") in losses) == bool(topics)


def test_recovery_leaves_no_entry_or_command_that_continues_the_old_state(tmp_path: Path, clusterctl: Any) -> None:
    history = History()
    history.do(IncrStored("results", "count-1", BUDGET))
    path = history.store(tmp_path / "n1", unapplied=1)
    damage(path, b"t", b"body-2")
    assert clusterctl("recover", path, "--alone")[0] == 0
    with stopped_node(path, None) as node:
        assert node.first > history.batches[-1].index + 1
        assert node.buffer.state("coterie.state").first_seq > history.state.index + 1
    assert differences(history, path) == {("tasks", "mail", "mail-2")}


def test_second_salvage_applies_no_command_twice(tmp_path: Path) -> None:
    history = History()
    history.do(IncrStored("results", "count-1", BUDGET))
    first, _ = salvaged(history.store(tmp_path / "n1", unapplied=1))
    second, losses = salvaged(first.rename(tmp_path / "first"))
    assert losses == differences(history, second) == set()


def test_actor_keeps_the_state_that_it_built_on_a_lost_output(tmp_path: Path) -> None:
    history = History()
    history.send_outbox()
    history.checkpoint(b'{"total":51111}', 5)
    path = history.store(tmp_path / "n1")
    damage(path, b"O", b"50000")
    new, losses = salvaged(path)
    assert (differences(history, new), losses) == (set(), {("outbox", "billing", "2")})


@pytest.mark.parametrize(
    ("tell", "handled", "left"),
    [
        ({}, 5, {6: b"intact"}),
        ({"ticket": b"new"}, 4, {5: None, 6: b"intact"}),
        ({"ticket": ticket_of("billing", "0")}, 4, {5: b"intact"}),
        ({"receiver": "nobody"}, 4, {5: b"intact"}),
    ],
    ids=["handled", "waiting", "repeat", "dead letter"],
)
def test_lost_tell_costs_its_receiver_no_other_message(tmp_path: Path, tell: dict, handled: int, left: dict) -> None:
    history = History(**tell)
    history.send_outbox()
    history.do(SendMail("billing", [Mail(b"intact")]))
    history.checkpoint(None, handled)
    path = history.store(tmp_path / "n1")
    damage(path, b"O", b"50000")
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert {each.seq: each.data for each in state.actors.mail("billing", 0).messages} == left
        assert state.actors.sent == history.state.actors.sent
        assert not state.actors.receipts.knows(b"new")
    assert losses == {("outbox", "billing", "2")}


@pytest.mark.parametrize(
    ("row", "retained"),
    [
        ((b"t",), {"first_command": 1}),
        ((b"t",), {"first_entry": 1}),
        ((b"", b"", "shared"), {"first_command": 1}),
        ((b"", b"body-2", "batches"), {}),
        ((b"", b"latest", "batches"), {}),
        ((b"coterie.state", b"", "topics"), {}),
        ((b"", b"latest", "log", "raft"), {}),
    ],
)
def test_nothing_is_lost_if_another_copy_exists(tmp_path: Path, row: tuple[Any, ...], retained: dict[str, int]) -> None:
    history = History()
    history.do(PutKey("flags", "latest", b"on"))
    path = history.store(tmp_path / "n1", **retained)
    damage(path, *row)
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert (losses, state.digest()) == (set(), history.state.digest())


@pytest.mark.parametrize(
    ("bad", "first_entry", "left"),
    [(1, 30, {2: b"2", 3: b"3"}), (2, 30, {1: b"1", 2: b"", 3: b"3"}), (2, 2, {1: b"1", 2: b"2", 3: b"3"})],
)
def test_other_records_of_a_topic_keep_their_numbers(tmp_path: Path, bad: int, first_entry: int, left: dict[int, bytes]) -> None:
    path = History().store(tmp_path / "n1", first_entry=first_entry)
    damage(path, b"", b"order-%d" % bad, "batches")
    new, losses = salvaged(path)
    assert losses == (set() if left.get(bad) else {("topics", "orders", f"{bad}..{bad}")})
    with stopped_node(new, None) as node:
        assert {each.seq: each.data[-1:] for each in Reader(node.buffer, "orders", 1).records(3)} == left


@pytest.mark.parametrize("row", [(b"", b"", "shared"), (b"applied", b"", "meta"), (b"", b"latest", "log", "raft")])
def test_irreplaceable_rows_end_the_salvage(tmp_path: Path, row: tuple[Any, ...]) -> None:
    history = History()
    history.do(PutKey("flags", "latest", b"on"))
    path = history.store(tmp_path / "n1", unapplied=1)
    damage(path, *row)
    with pytest.raises(Unsalvageable):
        salvaged(path)


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    path = History().store(tmp_path / "n1")
    damage(path, b"t", b"body-2")
    return path


def test_buffer_that_an_earlier_version_has_moved_aside_is_used(damaged: Path) -> None:
    (damaged / "buffer").rename(damaged / "buffer.damaged-20260101T000000.000000")
    LmdbBuffer.open(damaged / "buffer", read_node(damaged)[0]).close()
    new, losses = salvaged(damaged)
    assert losses == differences(History(), new) == {("tasks", "mail", "mail-2")}


def test_dry_run_shows_the_loss_and_recovery_keeps_the_original(tmp_path: Path, damaged: Path, clusterctl: Any) -> None:
    buffer = (damaged / "buffer").rename(tmp_path / "elsewhere")
    owner = os.geteuid() or 12345
    os.chown(buffer / "data.mdb", owner, -1)
    before = fingerprints(tmp_path)
    command = "recover", damaged, "--alone", "--repl-buffer-dir", buffer
    code, out, _ = clusterctl(*command, "--dry-run", "--output", "table")
    assert (code, fingerprints(tmp_path)) == (0, before) and "tasks mail mail-2" in out
    code, out, _ = clusterctl(*command, "--copy-to", tmp_path / "copy")
    assert (code, [loss["id"] for loss in json.loads(out)["lost"]]) == (0, ["mail-2"])
    assert json.loads((tmp_path / "copy/lost.json").read_text()) == json.loads(out)["lost"]
    assert fingerprints(tmp_path)["copy/buffer-elsewhere/data.mdb"] == before["elsewhere/data.mdb"]
    assert (inspect(damaged, buffer).damage, (buffer / "data.mdb").stat().st_uid) == (0, owner)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["copy", "elsewhere", "n1"]


@pytest.mark.long
@pytest.mark.parametrize("step", ["rename", "replace"])
@pytest.mark.parametrize("part", ["buffer", "raft"])
@pytest.mark.parametrize("bad_log", [False, True])
def test_second_run_completes_a_failed_one(tmp_path: Path, damaged: Path, clusterctl: Any, step: str, part: str, bad_log: bool) -> None:
    if bad_log:
        damage(damaged, b"", b"", "log", "raft")
    real = getattr(Path, step)

    def full(file: Path, target: Path) -> Path:
        if target.parent.name == part:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(file, target)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, step, full)
        assert clusterctl("recover", damaged, "--alone", "--copy-to", tmp_path / "first")[0] == 1
    for number, (flags, lost) in enumerate([(["--dry-run"], ["mail-2"]), ([], ["mail-2"]), ([], [])]):
        code, out, _ = clusterctl("recover", damaged, "--alone", "--copy-to", tmp_path / str(number), *flags)
        assert (code, [loss["id"] for loss in json.loads(out)["lost"]]) == (0, lost)
    assert (inspect(damaged).findings, differences(History(), damaged)) == ([], {("tasks", "mail", "mail-2")})


def test_copy_of_an_earlier_run_is_called_the_original(tmp_path: Path, damaged: Path, clusterctl: Any) -> None:
    (tmp_path / "copy").mkdir()
    code, _, err = clusterctl("recover", damaged, "--alone", "--copy-to", tmp_path / "copy")
    assert code == 1 and "may have the only original" in " ".join(err.split())


def test_unreadable_file_is_left_for_a_restore(tmp_path: Path, damaged: Path, clusterctl: Any) -> None:
    os.truncate(damaged / "buffer/data.mdb", 40_000)
    before = fingerprints(tmp_path)
    code, _, err = clusterctl("recover", damaged, "--alone")
    assert (code, fingerprints(tmp_path)) == (1, before) and "`coterie restore`" in " ".join(err.split())


def test_damaged_member_is_not_split_from_its_cluster(tmp_path: Path, clusterctl: Any) -> None:
    path = make(tmp_path / "n1")
    damage(path, b"", b"", "batches")
    before = fingerprints(tmp_path)
    code, _, err = clusterctl("recover", path, "--alone")
    assert (code, fingerprints(tmp_path)) == (1, before) and "Start this node while the others run" in " ".join(err.split())


def test_damaged_survivor_of_a_lost_quorum_keeps_its_latest_writes(tmp_path: Path, clusterctl: Any) -> None:
    history = History()
    history.do(PutKey("flags", "latest", b"on"))
    path = history.store(tmp_path / "n1", unapplied=1, voters=3)
    damage(path, b"t", b"body-2")
    assert "--quorum-lost" in clusterctl("recover", path, "--alone")[2]
    code, out, _ = clusterctl("recover", path, "--alone", "--quorum-lost")
    assert (code, [server["id"] for server in json.loads(out)["configuration"]["after"]]) == (0, ["n1"])
    assert (inspect(path).findings, differences(history, path)) == ([], {("tasks", "mail", "mail-2")})


def test_quorum_lost_with_peers_says_that_it_needs_alone(tmp_path: Path, clusterctl: Any) -> None:
    path = History().store(tmp_path / "n1", unapplied=1, voters=3)
    (peers := tmp_path / "peers.json").write_text('[{"id": "n1", "address": "127.0.0.1:9520"}]')
    code, _, err = clusterctl("recover", path, "--peers", peers, "--quorum-lost", "--dry-run")
    assert code == 0 and "--quorum-lost has no effect with --peers" in " ".join(err.split())
    damage(path, b"t", b"body-2")
    before = fingerprints(tmp_path)
    code, _, err = clusterctl("recover", path, "--peers", peers, "--quorum-lost")
    assert (code, fingerprints(tmp_path)) == (1, before) and "--peers never accepts a damaged node" in " ".join(err.split())


def test_dry_run_shows_the_same_log_before_and_after_damage(tmp_path: Path, clusterctl: Any) -> None:
    path = History().store(tmp_path / "n1", unapplied=1, voters=3)

    def shown() -> tuple[dict[str, int], int]:
        document = json.loads(clusterctl("recover", path, "--alone", "--quorum-lost", "--dry-run")[1])
        return document["log"], document["taken_as_committed"]

    intact = shown()
    damage(path, b"t", b"body-2")
    assert shown() == intact


@pytest.mark.parametrize("ahead", ["records", "term"])
def test_damaged_replica_that_was_catching_up_is_not_salvaged(tmp_path: Path, clusterctl: Any, ahead: str) -> None:
    history = History()
    history.do(IncrStored("results", "count-1", BUDGET))
    path = history.store(tmp_path / "n1", unapplied=1, voters=3)
    last = history.batches[-1]
    with closing(LmdbBuffer.open(path / "buffer", read_node(path)[0])) as buffer:
        buffer.write(BufferWrite(batches=[last]) if ahead == "records" else BufferWrite(applied=(last.index - 1, 2)))
    damage(path, b"t", b"body-2")
    before = fingerprints(tmp_path)
    code, _, err = clusterctl("recover", path, "--alone", "--quorum-lost")
    assert (code, fingerprints(tmp_path)) == (1, before) and "still catching up" in " ".join(err.split())


@pytest.mark.parametrize("link", ["buffer", "raft", "raft/data.mdb"])
def test_copy_of_the_original_has_the_files_behind_a_link(tmp_path: Path, damaged: Path, clusterctl: Any, link: str) -> None:
    files = ["buffer/data.mdb", "raft/data.mdb"]
    before = [(damaged / file).read_bytes() for file in files]
    (damaged / link).symlink_to((damaged / link).rename(tmp_path / "elsewhere"))
    assert clusterctl("recover", damaged, "--alone", "--copy-to", tmp_path / "copy")[0] == 0
    assert [(tmp_path / "copy" / file).read_bytes() for file in files] == before
