"""Leaders, their successors and their copies write an archive, and a restore gives a prefix of one history or says why not."""

import io
import random
from contextlib import closing
from copy import deepcopy

import pytest

from coterie.actors.errors import InvalidRequest, NotLeader
from coterie.actors.management.messages import TakenBackup
from coterie.actors.raft.log import MemoryLog
from coterie.node.archive import reading, writer
from coterie.node.archive.lineage import BaseName, CannotOpen, Lineage, iso, lineages
from coterie.node.archive.stores import Unreadable, open_store
from coterie.node.archive.terms import Terms
from coterie.node.archive.writer import DAY, Forked, take_over
from coterie.proto import backup
from coterie.proto.gomsgpack import time_from_unix
from coterie.proto.raft_messages import COMMAND, NOOP, Configuration, LogEntry
from tests.support.cores.small_snapshot import snapshot_of

START = 1_800_000_000_000
WEEK = 7 * DAY


class World:
    def __init__(self, root):
        self.root, self.store, self.now = root, open_store(f"file://{root}"), START

    def objects(self, pattern):
        return sorted(path for path in self.root.glob(f"*/{pattern}") if path.is_file())

    def restore(self, at=None, name=None, key=""):
        """Return the last index of a restore, and its entries after the base."""
        joined = reading.join(Lineage(self.store, reading.choose(self.store, name), key), at, io.BytesIO())
        self.notes = joined.notes
        return joined.verified.header.last[0], list(joined.verified.source.entries())

    def check(self):
        return reading.check(Lineage(self.store, reading.choose(self.store, None), ""), io.BytesIO())


class Node:
    """A leader, whose entries are all committed."""

    def __init__(self, world, entries=(), key=""):
        self.world, self.log, self.history, self.key = world, MemoryLog(), list(entries), key
        self.log.append(self.history)
        self.term = 1
        self.terms = Terms(world.root / "absent" / "terms.json")

    def copy(self):
        copy = Node(self.world, self.history)
        copy.terms = deepcopy(self.terms)
        return copy

    def confirmed_commit(self):
        return self.log.last_index

    def append(self, count=1, timed=True):
        for _ in range(count):
            self.world.now += 1000
            entry = LogEntry(len(self.history) + 1, self.term, COMMAND, b"data", None, time_from_unix(self.world.now * 10**6))
            self.history.append(entry if timed else LogEntry(entry.index, self.term, NOOP, None))
            self.log.append(self.history[-1:])
            self.terms.note(self.log, self.term, self.log.last_index, 0.0)
        return self.world.now

    def lead(self):
        self.writer = take_over(self, self.world.store, self.key, "0123abcd", self.log.last_index)
        return self.writer.lineage.name

    def upload(self, count=1):
        moment = self.append(count)
        while self.writer.upload(self.log.last_index):
            pass
        return moment

    def base(self, meanwhile=lambda: None):
        end = (self.log.last_index, 1)
        header = backup.BackupHeader("n1", "", "", True, 1, end, end, 0, Configuration())
        taken = TakenBackup(header, snapshot_of(end[0]).content)
        self.world.now += 1
        with closing(self.writer.begin_base(lambda: taken, self.world.root / "base", lambda: True)) as upload:
            meanwhile()
            assert self.writer.continue_base(upload)
        self.writer.audit()
        return self.world.now


@pytest.fixture
def world(tmp_path, monkeypatch):
    world = World(tmp_path)
    monkeypatch.setattr(writer, "now_ms", lambda: world.now)
    monkeypatch.setattr("coterie.node.archive.stores.flush", lambda descriptor: None)
    monkeypatch.setattr("coterie.node.archive.stores.sync_directory", lambda path: None)
    monkeypatch.setattr("coterie.node.archive.lineage.FOLDER", 3)
    monkeypatch.setattr("coterie.node.archive.lineage.OVERLAP", 3)
    return world


def founded(world, key=""):
    """Return a leader with a base at entry 2."""
    node = Node(world, key=key)
    node.append()
    node.lead()
    node.upload()
    node.base()
    return node


def flip(path):
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


@pytest.mark.parametrize("seed", range(5))
def test_deposed_leaders_overlap_and_each_moment_is_a_prefix(world, seed):
    rng, node = random.Random(seed), founded(world)
    moments = {}
    for _ in range(25):
        moment = node.append(rng.randint(1, 3))
        moments[moment] = node.log.last_index
        if rng.random() < 0.4:
            deposed, known = node.writer, node.log.last_index
            node.lead()
            deposed.upload(known)
        if rng.random() < 0.6:
            node.upload()
        if rng.random() < 0.15:
            node.base()
        node.writer.audit(whole=rng.random() < 0.3)
        assert node.writer.why_not_whole == ""
    node.upload()
    for moment, index in moments.items():
        last, entries = world.restore(moment)
        assert last == index and entries == node.history[last - len(entries) : last]
    assert (world.check().damage, world.check().gaps, node.writer.why_not_whole) == ([], [], "")


def test_a_moment_ends_the_prefix_although_the_clock_goes_back(world):
    node = founded(world)
    moment = node.upload()
    node.upload()
    world.now -= 10_000
    node.upload()
    assert (world.restore(moment)[0], world.restore()[0]) == (3, 5)
    with pytest.raises(InvalidRequest, match="begins at"):
        world.restore(START)


@pytest.mark.parametrize("harm", [flip, lambda path: path.unlink()], ids=["damaged", "missing"])
def test_a_lost_segment_is_named_with_the_moment_that_works(world, harm):
    node = founded(world)
    moment = node.upload()
    node.upload(), node.upload()
    lost = world.objects("log/*/*")[-2]
    harm(lost)
    with pytest.raises(Unreadable, match=f"({lost.name} is damaged|entries 4 to 4 are missing).*--at {iso(moment)}"):
        world.restore()
    assert world.restore(moment)[0] == 3
    assert world.check().damage and not world.check().latest


def test_a_damaged_segment_is_only_noted_if_a_deposed_leader_has_uploaded_its_entries_too(world):
    node = founded(world)
    deposed = node.writer
    node.lead()
    node.upload()
    flip(world.objects("log/*/*")[-1])
    node.append()
    deposed.upload(node.log.last_index)
    assert world.restore()[0] == 4
    assert ["but other objects have its entries" in note for note in world.notes] == [True]


def test_a_damaged_last_segment_is_not_skipped(world):
    founded(world).upload()
    flip(world.objects("log/*/*")[-1])
    with pytest.raises(Unreadable, match="is damaged"):
        world.restore()


def test_a_damaged_last_segment_is_not_skipped_if_the_base_has_only_its_first_entries(world):
    node = founded(world)
    node.append(2)
    moment = node.base()
    node.upload(2)
    flip(last := world.objects("log/*/*")[-1])
    with pytest.raises(Unreadable, match=f"{last.name} is damaged"):
        world.restore()
    assert world.restore(moment)[0] == 4


def test_a_restore_has_the_entries_that_were_uploaded_during_a_slow_base(world):
    node = founded(world)

    def put_slowly():
        for _ in range(12):  # These segments fill more folders than a restore looks back.
            node.upload()

    node.upload()
    node.base(put_slowly)
    assert world.restore() == (15, node.history[3:])


def test_an_earlier_base_replaces_a_damaged_one(world):
    node = founded(world)
    node.upload(), node.base(), node.upload()
    flip(part := world.objects("parts/*/*")[-1])
    assert world.restore() == (4, node.history[2:])
    assert [part.name in note for note in world.notes] == [True]
    for segment in world.objects("log/*/*"):
        segment.unlink()
    with pytest.raises(Unreadable, match="no segment has the entries 3 to 3"):
        world.restore()


@pytest.mark.parametrize("pattern", ["log/*/*", "parts/*/*", "bases/*"])
def test_the_leader_replaces_a_missing_object_by_a_base(world, pattern):
    node = founded(world)
    node.upload()
    assert not node.writer.needs_base(WEEK)
    world.objects(pattern)[-1].unlink()
    node.writer.audit()
    assert node.writer.why_not_whole and node.writer.needs_base(WEEK)
    node.base()
    assert not node.writer.needs_base(WEEK) and world.restore()[0] == 3


@pytest.mark.parametrize("restarts", [False, True])
def test_a_gap_needs_a_base_and_is_no_damage(world, restarts):
    node = founded(world)
    before = node.upload()
    in_gap = node.append(5)
    node.append(5)
    node.log.compact(10)
    if restarts:
        node.lead()
    node.upload()
    assert node.writer.gap == (4, 14) and node.writer.needs_base(WEEK)
    with pytest.raises(Unreadable, match="entries 4 to 14 were compacted"):
        world.restore()
    node.base(), node.upload()
    assert (world.restore()[0], world.restore(before)[0]) == (15, 3)
    with pytest.raises(Unreadable, match=f"--at {iso(before)}, or a moment from"):
        world.restore(in_gap)
    assert (len(world.check().gaps), world.check().damage) == (1, [])


@pytest.mark.parametrize("ahead", [0, 1, 3, 30], ids=["behind", "level", "ahead", "far ahead"])
def test_a_copy_begins_its_own_lineage(world, ahead):
    node = founded(world)
    copy = node.copy()
    copy.append(ahead)
    if ahead == 30:
        copy.log.compact(25)
    node.upload()
    assert copy.lead() != node.writer.lineage.name
    copy.upload(), copy.base()
    assert (copy.writer.lineage.name, node.writer.lineage.name) == (copy.lead(), node.lead())
    with pytest.raises(InvalidRequest, match="several lineages"):
        world.restore()


def test_equal_entries_without_a_time_do_not_hide_a_copy(world):
    node = founded(world)
    copy = node.copy()
    for each in (node, copy):
        each.append()
        each.append(timed=False)
    node.upload(0)
    assert copy.lead() != node.writer.lineage.name


@pytest.mark.parametrize("counts", [(1, 1), (2, 5), (5, 2)])
def test_copies_that_start_together_both_notice_and_nobody_guesses(world, counts):
    node = founded(world)
    common = node.upload()
    copy = node.copy()
    assert copy.lead() == node.writer.lineage.name
    for each, count in zip((node, copy), counts, strict=True):
        each.upload(count), each.upload()
    for each in (node, copy):
        with pytest.raises(Forked):
            each.writer.audit()
    for moment in (None, common + 1000):
        with pytest.raises(Unreadable, match=f"forks.*--at {iso(common)}"):
            world.restore(moment)
    assert world.restore(common)[0] == 3 and "forks" in world.check().damage[0]


def test_a_base_of_one_copy_gets_no_entries_of_the_other(world):
    node = founded(world)
    copy = node.copy()
    copy.lead()
    copy.append(), copy.base()
    node.upload(), node.upload()
    with pytest.raises(Unreadable, match="forks"):
        world.restore()


def test_pruning_keeps_a_week_and_an_idle_cluster_keeps_its_last_base(world):
    node = founded(world)
    moments = []
    for _ in range(10):
        world.now += int(DAY * 1000)
        moments.append(node.upload())
        assert node.writer.needs_base(WEEK)
        node.base()
        node.writer.prune(WEEK)
    assert (len(world.objects("bases/*")), len(world.objects("parts/*/*")), len(world.objects("log/*/*"))) == (8, 8, 7)
    assert world.restore(world.now - int(WEEK * 1000))[0] == 5
    assert [world.restore(moment)[0] for moment in moments[3:]] == list(range(6, 13))
    world.now += int(30 * DAY * 1000)
    assert not node.writer.needs_base(WEEK)
    node.writer.prune(WEEK)
    assert (len(world.objects("bases/*")), world.objects("log/*/*"), world.restore()[0]) == (1, [], 12)
    assert [node.lead()] == lineages(world.store)
    node.upload()
    assert world.restore()[0] == 13


def test_nothing_is_pruned_in_favour_of_a_damaged_base(world):
    node = founded(world)
    node.upload(), node.base()
    flip(world.objects("parts/*/*")[-1])
    world.now += int(30 * DAY * 1000)
    with pytest.raises(Unreadable):
        node.writer.prune(WEEK)
    assert world.restore() == (3, node.history[2:])


def test_a_leader_replaces_its_only_base_once_it_finds_damage(world):
    node = founded(world)
    flip(world.objects("parts/*/*")[-1])
    world.now += int(30 * DAY * 1000)
    with pytest.raises(Unreadable):
        node.writer.prune(WEEK)
    node.writer.audit()
    assert "is damaged" in node.writer.why_not_whole and node.writer.needs_base(WEEK)
    node.base()
    assert (node.writer.why_not_whole, world.restore()[0]) == ("", 2)


def test_pruning_keeps_a_segment_that_straddles_the_base_and_no_unfinished_upload(world):
    node = founded(world)
    node.append(), node.base(), node.upload()
    (unfinished := world.objects("log/*/*")[0].with_name(".1.part")).write_bytes(b"an erased key")
    world.now += int(30 * DAY * 1000)
    node.writer.prune(WEEK)
    assert (world.restore(), unfinished.exists()) == ((4, node.history[3:]), False)


def test_a_lineage_that_lacks_its_latest_state_keeps_what_the_best_restore_needs(world):
    node = founded(world)
    node.upload(), node.base(), node.upload(), node.upload()
    world.objects("log/*/*")[-1].unlink()
    world.now += int(30 * DAY * 1000)
    node.writer.audit()
    node.writer.prune(WEEK)
    assert node.writer.why_not_whole
    assert (len(world.objects("bases/*")), world.restore()) == (1, (4, node.history[3:4]))


def test_nothing_is_pruned_while_the_latest_manifest_is_damaged(world):
    node = founded(world)
    node.upload(), node.base()
    world.now += int(30 * DAY * 1000)
    node.upload(), node.base()
    flip(world.objects("bases/*")[-1])
    node.writer.audit()
    node.writer.prune(WEEK)
    assert len(world.objects("bases/*")) == 3


def test_a_successor_continues_after_a_base_has_replaced_a_damaged_segment(world):
    node = founded(world)
    name = node.writer.lineage.name
    node.upload()
    flip(world.objects("log/*/*")[-1])
    node.base()
    assert node.lead() == name
    node.upload()
    assert world.restore() == (4, node.history[3:])


def test_a_distrusted_base_is_replaced_once(world):
    node = founded(world)
    node.writer.distrusts_base = True
    assert node.writer.needs_base(WEEK)
    node.base()
    assert not node.writer.needs_base(WEEK) and len(world.objects("bases/*")) == 2


def test_many_entries_need_a_base(world, monkeypatch):
    monkeypatch.setattr(writer, "REPLAY_BYTES", 5000)
    node = founded(world)
    node.upload(10)
    assert not node.writer.needs_base(WEEK)
    node.upload(300)
    assert node.writer.needs_base(WEEK)


def test_a_short_audit_finds_a_recent_hole(world):
    node = founded(world)
    for _ in range(12):
        node.upload()
        node.writer.audit(whole=False)
    node.upload(), node.upload()
    world.objects("log/*/*")[-2].unlink()
    node.writer.audit(whole=False)
    assert "no object has the entry 15" in node.writer.why_not_whole


@pytest.mark.parametrize("clock", [0, -60_000])
def test_a_leader_continues_although_its_log_has_dropped_the_base(world, clock):
    node = founded(world)
    name = node.writer.lineage.name
    world.now += clock
    node.upload(3)
    node.log.compact(node.log.last_index if not clock else 3)
    assert node.lead() == name


def test_a_copy_that_has_outrun_an_idle_original_leaves_its_lineage_alone(world):
    node = founded(world)
    copy = node.copy()
    node.upload(3)
    copy.term = 2
    copy.append(30)
    copy.log.compact(25)
    assert copy.lead() != node.writer.lineage.name == copy.writer.left


def test_the_ends_of_terms_outlast_a_restart_and_the_log(world):
    node = Node(world)
    node.terms = Terms(world.root / "terms.json")
    node.append(4)
    node.terms = Terms(world.root / "terms.json")
    node.term = 2
    node.append(2)
    terms = Terms(world.root / "terms.json")
    assert [terms.reached(*each) for each in [(1, 4), (1, 5), (2, 5), (3, 1)]] == [True, False, True, False]


@pytest.mark.parametrize(("written", "given"), [("", "k" * 32), ("k" * 32, ""), ("k" * 32, "x" * 32)])
@pytest.mark.parametrize("origin", ["0123abcd", "ffffffff"], ids=["same cluster", "restored cluster"])
def test_a_leader_with_another_key_uploads_nothing(world, written, given, origin):
    node = founded(world, written)
    assert world.restore(key=written)[0] == 2
    with pytest.raises(CannotOpen):
        world.restore(key=given)
    with pytest.raises(CannotOpen):
        take_over(node, world.store, given, origin, node.log.last_index)


@pytest.mark.parametrize("has_segment", [False, True])
def test_a_lineage_without_a_base_hides_no_key(world, monkeypatch, has_segment):
    node = founded(world, "k" * 32)
    later = "29990101T000000Z-aaaaaaaa-000000"
    (world.root / later).mkdir()
    if has_segment:
        writer.Writer(node, Lineage(world.store, later, node.key), 1, 0).upload(2)
        world.store.delete_folder(node.writer.lineage.name)
    with pytest.raises(CannotOpen):
        take_over(node, world.store, "", "ffffffff", node.log.last_index)


def test_a_deposed_leader_leaves_the_parts_of_its_successor(world, monkeypatch):
    node = founded(world)
    successor = node.copy()
    successor.lead(), successor.upload()
    part = successor.writer.lineage.put_part(BaseName(3, world.now, ""), 0, b"part")

    def refuse():
        raise NotLeader

    monkeypatch.setattr(node, "confirmed_commit", refuse)
    with pytest.raises(NotLeader):
        node.writer.begin_base(refuse, world.root / "base", lambda: True)
    assert (world.root / part).exists()


def test_an_object_under_another_name_is_refused(world):
    node = founded(world)
    node.upload(), node.upload()
    first, second = world.objects("log/*/*")[-2:]
    second.write_bytes(first.read_bytes())
    with pytest.raises(Unreadable, match="is damaged"):
        world.restore()
