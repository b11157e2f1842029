"""The two threads of the archiver upload, take bases, prune and report. They run in turns, on a clock that the test moves."""

import heapq
import io
import itertools
import random
import threading
from types import SimpleNamespace

import pytest

from coterie import Config
from coterie.actors.management.messages import TakenBackup
from coterie.actors.messages.status import ArchiveStatus
from coterie.actors.raft.log import FORCED_TERMS, MemoryLog
from coterie.actors.raft.messages import GetRaftReport, ReadIndex
from coterie.node.archive import archiver, bases, pace, reading, writer
from coterie.node.archive.archiver import EARLY, FRESH, GRACE, STOP_PATIENCE, TICK, UNREAD, Archiver
from coterie.node.archive.bucket import TIMEOUT
from coterie.node.archive.dropped import LongerLog
from coterie.node.archive.errors import Full
from coterie.node.archive.lineage import ENCRYPTED, Lineage, lineages, new_name, origin_of
from coterie.node.archive.reports import archive_meta, mismatch_warnings
from coterie.node.archive.stores import ArchiveError, Unreadable
from coterie.node.warnings import RECENT
from coterie.proto import backup
from coterie.proto.gomsgpack import time_from_unix
from coterie.proto.raft_messages import COMMAND, Configuration, LogEntry
from tests.support.cores.small_snapshot import snapshot_of

URL = "file:///archive"
EPOCH = 1_800_000_000  # The Unix time at which the monotonic clock shows 0.


class Turns:
    """Stands in for the clock, the threads and the event that stops them. Only one thread runs at a time."""

    def __init__(self):
        self.now = 1000.0
        self._is_set = False
        self._sleepers = []
        self._numbers = itertools.count()
        self._yielded = threading.Semaphore(0)

    def set(self):
        self._is_set = True

    def is_set(self):
        return self._is_set

    def wait(self, seconds):
        if not self._is_set:
            self.sleep(seconds)
        return self._is_set

    def sleep(self, seconds):
        heapq.heappush(self._sleepers, (self.now + seconds, next(self._numbers), turn := threading.Semaphore(0)))
        self._yielded.release()
        turn.acquire()

    def thread(self, work, name):
        def run():
            try:
                self.wait(0)
                work()
            finally:
                self._yielded.release()

        def start():
            threading.Thread(target=run, daemon=True).start()
            self._yielded.acquire()

        return SimpleNamespace(start=start, join=self.run)

    def run(self, seconds):
        end = self.now + seconds
        while self._sleepers and self._sleepers[0][0] <= end:
            self.now, _, turn = heapq.heappop(self._sleepers)
            turn.release()
            self._yielded.acquire()
        self.now = end


class TurnLock:
    """A lock whose waiters let the clock move."""

    def __init__(self, turns):
        self._turns = turns
        lock = threading.Lock()
        self.acquire, self.release = lock.acquire, lock.release

    def __enter__(self):
        while not self.acquire(blocking=False):
            self._turns.sleep(0.01)

    def __exit__(self, *_):
        self.release()


class Objects(dict):
    """A store in memory. A request fails if its name contains the text `failing`."""

    url = URL
    failing = None
    room = None  # The objects may have this many bytes together.
    rate = None  # An upload sends this many bytes a second, and is cut off like that of a bucket.

    def __init__(self, turns):
        self._turns = turns
        self.requests = []

    def _request(self, verb, name):
        self.requests.append((self._turns.now, verb, name))
        if self.failing is not None and self.failing in f"{verb} {name}":
            raise ArchiveError("the bucket is down")

    def put(self, name, data):
        self._request("put", name)
        if self.room is not None and self.size + len(data) > self.room:
            raise Full("the archive is full")
        if self.rate:
            self._turns.sleep(min(seconds := len(data) / self.rate, TIMEOUT))
            if seconds > TIMEOUT:
                raise ArchiveError("the server hasn't answered in time")
        self[name] = data

    def get(self, name):
        self._request("get", name)
        if name not in self:
            raise Unreadable(f"the object {name} is missing")
        return self[name]

    def names(self, folder):
        self._request("names", folder)
        return sorted(name for name in self if name.startswith(f"{folder}/"))

    def folders(self, folder):
        self._request("folders", f"{folder}.")
        prefix = f"{folder}/" if folder else ""
        return sorted({name.removeprefix(prefix).partition("/")[0] for name in self if name.startswith(prefix)})

    def delete(self, names):
        for name in names:
            self._request("delete", name)
            self.pop(name, None)

    @property
    def size(self):
        return sum(map(len, self.values()))

    def __bool__(self):
        return True

    def pauses(self, text):
        """Return the seconds between the requests that contain a text."""
        times = [time for time, verb, name in self.requests if text in f"{verb} {name}"]
        return [later - earlier for earlier, later in itertools.pairwise(times)]

    def having(self, text):
        return [name for name in self if text in name]


class Node:
    """Answers for the Raft node and the supervisor. All its entries are committed."""

    def __init__(self, folder, monkeypatch):
        self.turns = turns = Turns()
        self.run = turns.run
        self.store = Objects(turns)
        self.log = MemoryLog()
        self.longer_log = LongerLog(self.log)
        self.leads = True
        self.leader_id = "n1"
        self.data = b"five"
        self.opens = io.BytesIO
        self.term = 1
        self.cluster = "cluster"
        self.backups = []
        self.can_back_up = True
        self._folder = folder
        monkeypatch.setattr(archiver, "time", SimpleNamespace(monotonic=lambda: turns.now))
        monkeypatch.setattr(archiver, "threading", SimpleNamespace(Event=lambda: turns, Lock=lambda: TurnLock(turns)))
        monkeypatch.setattr(pace, "time", archiver.time)
        monkeypatch.setattr(archiver, "NodeThread", turns.thread)
        monkeypatch.setattr(archiver, "open_store", lambda url: self.store)
        monkeypatch.setattr(writer, "now_ms", lambda: round((EPOCH + turns.now) * 1000))
        monkeypatch.setattr("coterie.node.archive.terms.write_durably", lambda path, data: None)

    def start(self, entries=2, seconds=5, **settings):
        self.append(entries)
        config = Config(node_id="n1", data_dir=self._folder, **{"archive": URL} | settings)
        self.turns._is_set = False
        self.archiver = Archiver(config, self.longer_log, self, self.back_up, lambda: self, lambda: self.cluster)
        self.archiver.start()
        self.run(seconds)

    def append(self, count=1, data=b"data"):
        time = time_from_unix(round(EPOCH + self.turns.now) * 10**9)
        first = self.log.last_index + 1
        self.log.append([LogEntry(index, self.term, COMMAND, data, None, time) for index in range(first, first + count)])

    def ask(self, message, **options):
        last = self.log.last_index
        assert isinstance(message, GetRaftReport | ReadIndex)
        return SimpleNamespace(term=self.term, commit_index=last, stored_index=last, index=last)

    def back_up(self):
        last = self.log.last_index
        self.backups.append(self.turns.now)
        if not self.can_back_up:
            raise OSError("no backup")
        end = (last, self.log.term(last))
        content = self.opens(snapshot_of(last, data=self.data, term=end[1]).content.read())
        return TakenBackup(backup.BackupHeader("n1", "", "", True, 1, end, end, 0, Configuration()), content)

    @property
    def status(self):
        return self.archiver.status()

    @property
    def warnings(self):
        return {each.facts.code: str(each) for each in self.archiver.warnings()}

    @property
    def uploaded(self):
        return max(int(name.rpartition("/")[2].split("-")[2]) for name in self.store.having("/log/"))

    @property
    def restorable(self):
        return reading.join(Lineage(self.store, self.status.lineage, ""), None, io.BytesIO()).verified.header.last[0]


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path, monkeypatch)
    yield node
    node.archiver.close(finish=False)


# -- uploads ----------------------------------------------------------------------------------------------------------------------------


def test_a_new_leader_takes_one_base_and_then_uploads_once_in_each_interval(node):
    node.start(seconds=0, archive_interval=2)
    assert node.status == ArchiveStatus(
        URL, behind=0, lineage=lineages(node.store)[0], encrypted=False, why="the leader has not looked at the objects yet"
    )
    for _ in range(9):
        node.run(1)
        node.append()
    assert node.store.pauses("put " + node.status.lineage + "/log/") == [2] * 4
    assert node.status == ArchiveStatus(URL, lineages(node.store)[0], 1, "", EPOCH + node.backups[0], (), False)
    assert (len(node.backups), node.restorable, node.warnings) == (1, 9, {})


def test_only_the_leader_of_a_cluster_with_an_id_uploads(node):
    node.leads = False
    node.start()
    assert (node.status, node.warnings, node.store.requests) == (None, {}, [])
    node.leads = True
    node.cluster = ""
    assert node.status == ArchiveStatus(URL, why=UNREAD)
    node.run(1 + TICK)
    assert (node.status, node.store.requests) == (ArchiveStatus(URL, behind=1, why=UNREAD), [])
    node.run(GRACE + TICK)
    assert node.warnings["archive_behind"].endswith("a lost disk would take recent writes: its requests are slow, or hang")
    node.cluster = "cluster"
    node.run(3)
    assert (node.restorable, node.warnings) == (2, {})


def test_a_follower_remembers_how_far_a_term_reached(node):
    node.leads = False
    node.start()
    assert [node.archiver.terms.reached(1, index) for index in (2, 3)] == [True, False]
    node.append()
    node.run(1)
    assert node.archiver.terms.reached(1, 3)


@pytest.mark.parametrize(("entries", "is_early"), [(EARLY, False), (EARLY + 1, True)])
def test_many_entries_are_uploaded_before_the_interval_ends(node, entries, is_early):
    node.start(archive_interval=60)
    node.append(entries)
    node.run(TICK)
    assert node.uploaded == 2 + entries * is_early


@pytest.mark.parametrize(("finish", "uploaded"), [(True, 5), (False, 2)])
def test_only_a_node_that_finishes_uploads_its_last_entries(node, finish, uploaded, monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_ENTRIES", 1)
    node.start(archive_interval=60)
    node.append(3)
    node.archiver.close(finish)
    assert node.uploaded == uploaded


def test_an_outage_is_retried_each_second_reported_at_once_and_logged_once(node, caplog):
    caplog.set_level("INFO")
    node.start(seconds=4.5, archive_interval=5)
    node.store.failing = "put "
    node.store.requests.clear()
    node.append()
    node.run(4)
    assert node.store.pauses("put ") == [1] * 3
    assert node.warnings == {"archive_behind": "the leader can't maintain the archive: the bucket is down"}
    node.run(2 * GRACE)
    assert node.warnings["archive_behind"] == "the archive is behind, so a lost disk would take recent writes: the bucket is down"
    node.store.failing = None
    node.run(1)
    assert (node.restorable, node.status.why, node.warnings) == (3, "", {})
    logged = [(each.levelname, each.getMessage()) for each in caplog.records if "archive fails" in each.getMessage()]
    assert [level for level, _ in logged] == ["WARNING"] and caplog.text.count("the archive works again") == 1


@pytest.mark.parametrize(("term", "count"), [(2, 1), (FORCED_TERMS + 1, 2)], ids=["an election", "a recovery"])
def test_only_a_recovery_begins_another_lineage(node, term, count):
    node.start()
    first = node.status.lineage
    node.term = term
    node.append()
    node.run(5)
    assert len({origin_of(name) for name in lineages(node.store)}) == len(lineages(node.store)) == count
    assert (node.restorable, node.status.other_lineages, node.warnings) == (3, (first,) * (count - 1), {})


def test_a_gap_warns_for_a_while_and_gets_a_base(node, monkeypatch):
    monkeypatch.setattr(archiver, "RECENT", RECENT / 100)
    node.start()
    node.append(5)
    node.log.compact(5)
    node.run(5)
    assert node.warnings["archive_gap"].startswith("the archive lacks the entries 3 to 7,")
    assert (len(node.backups), node.restorable, node.status.why) == (2, 7, "")
    node.run(RECENT / 100)
    assert node.warnings == {}


@pytest.mark.parametrize("is_elected", [False, True], ids=["in an audit", "in a new term"])
def test_a_leader_leaves_a_lineage_to_which_a_copy_has_written(node, is_elected):
    node.start(seconds=1)
    left = node.status.lineage
    copy = SimpleNamespace(log=MemoryLog())
    copy.log.append([*node.log.entries(1, 2, 1 << 20), LogEntry(3, 7, COMMAND, b"other")])
    writer.Writer(copy, Lineage(node.store, left, ""), 2, 1).upload(3)
    before = node.store.having(left)
    node.term += is_elected
    node.run(8)
    assert f"the lineage {left} " in node.warnings["archive_forked"]
    assert (node.status.other_lineages, node.restorable, node.store.having(left)) == ((left,), 2, before)
    assert node.store.having(node.status.lineage + "/log/")[0].rpartition("/")[2].startswith(f"{0:012}-2-2-")


# -- bases, audits and pruning ----------------------------------------------------------------------------------------------------------


def test_the_pause_between_audits_doubles_up_to_a_minute(node):
    node.start(seconds=200)
    assert node.store.pauses("folders .")[2:] == [4, 8, 16, 32, 60, 60]


def test_a_failed_audit_is_repeated_each_second_and_allows_no_base(node):
    node.store.failing = "/bases"
    node.start()
    assert (node.store.pauses("/bases"), node.backups, node.status.why) == ([1] * 4, [], "the bucket is down")


def test_the_pause_between_bases_doubles_while_they_fail(node):
    node.can_back_up = False
    node.start(seconds=31)
    assert [later - earlier for earlier, later in itertools.pairwise(node.backups)] == [2, 4, 8, 16]
    assert "no backup" in node.status.why
    assert node.status.behind == 31


def test_a_short_outage_repeats_only_the_upload_of_a_part(node):
    node.store.failing = "/parts/"
    node.start(seconds=4)
    assert (node.store.pauses("/parts/"), node.status.why) == ([1] * 3, "the bucket is down")
    node.store.failing = None
    node.run(2)
    assert (len(node.backups), node.restorable, node.status.why) == (1, 2, "")


def test_an_outage_during_a_base_does_not_delay_the_next(node):
    node.store.failing = "/parts/"
    node.start(seconds=60)
    node.store.failing = None
    node.run(2)
    node.append(5)
    node.log.compact(5)
    node.run(5)
    assert (node.restorable, node.status.why) == (7, "")


def test_a_deposed_leader_gives_up_its_base(node):
    node.store.failing = "/parts/"
    node.start(seconds=2)
    node.leads = False
    node.run(2)
    node.store.requests.clear()
    node.run(5)
    assert node.store.requests == []


def test_each_replica_that_is_found_to_differ_causes_one_base(node):
    node.start()
    counts = []
    for odd in ({"n2"}, {"n2"}, set(), {"n3"}):
        node.archiver.odd = frozenset(odd)
        node.run(5)
        counts.append(len(node.backups))
    assert counts == [2, 2, 2, 3]


def keep_writing(node, seconds):
    for _ in range(seconds // 2):
        node.append()
        node.run(2)


def test_the_archive_reaches_back_as_far_as_it_should_and_little_further(node):
    node.start(archive_keep="28s")
    keep_writing(node, 50)
    age = EPOCH + node.turns.now - reading.extent_of(node.store, node.status.lineage).earliest / 1000
    assert 28 <= age <= 28 + 2 * 28 / 7 + 2
    assert (node.restorable, node.warnings) == (node.log.last_index, {})


def test_a_damaged_base_keeps_older_objects_and_warns(node):
    node.start(archive_keep="14s")
    keep_writing(node, 4)
    node.store[node.store.having("/parts/")[1]] = b"damaged"
    keep_writing(node, 14)
    assert node.warnings["archive_gap"].startswith("the archive keeps older objects for now, because the object")


def test_failed_pruning_is_reported_and_repeated(node):
    node.store.failing = "delete "
    node.start(archive_keep="14s")
    keep_writing(node, 24)
    assert node.warnings == {"archive_behind": "the leader can't maintain the archive: the bucket is down"}
    assert 2 <= min(node.store.pauses("delete ")) <= max(node.store.pauses("delete ")) <= 4


# -- full disks -------------------------------------------------------------------------------------------------------------------------


def noise(size):
    return random.Random(size).randbytes(size)


class Stream(io.BytesIO):
    """A snapshot for whose file the disk had no room."""

    def seekable(self):
        return False


@pytest.fixture
def full_disk(monkeypatch):
    def refuse(*_):
        raise OSError("no space")

    monkeypatch.setattr(bases, "require_spare", refuse)


def test_entries_that_a_full_disk_takes_from_the_log_leave_no_gap(node):
    node.start()
    for _ in range(3):
        node.append(5)
        node.longer_log.keep(node.log.last_index - 1)
        node.log.compact(node.log.last_index - 1)
    node.run(1)
    assert (len(node.backups), node.restorable, node.warnings) == (1, 17, {})


@pytest.mark.parametrize(("limit", "value"), [("KEPT_ENTRIES", 4), ("KEPT_BYTES", 16)])
def test_only_the_latest_of_those_entries_stay_in_memory(node, monkeypatch, limit, value):
    monkeypatch.setattr(f"coterie.node.archive.dropped.{limit}", value)
    node.start()
    node.append(10)
    node.longer_log.keep(10)
    node.log.compact(10)
    assert [entry.index for entry in node.longer_log.entries(node.longer_log.first_index, 12, 1000)] == [7, 8, 9, 10, 11, 12]
    node.run(5)
    assert (len(node.backups), node.restorable, list(node.warnings)) == (2, 12, ["archive_gap"])


@pytest.mark.parametrize("opens", [io.BytesIO, Stream])
def test_a_base_needs_no_room_on_the_data_disk(node, full_disk, tmp_path, opens):
    node.opens, node.data = opens, noise(3 << 20)
    node.start()
    assert (node.restorable, node.status.why, list(tmp_path.iterdir())) == (2, "", [])


@pytest.mark.parametrize("opens", [io.BytesIO, Stream])
def test_a_damaged_snapshot_becomes_no_base(node, tmp_path, opens):
    node.opens = lambda content: opens(content[:-1])
    node.start()
    assert "cut off" in node.status.why
    assert (node.store.having("/bases/"), list(tmp_path.iterdir())) == ([], [])


def test_a_base_that_waits_for_the_archive_leaves_a_full_disk(node, tmp_path, monkeypatch):
    node.store.failing = "/parts/"
    node.start(seconds=2)
    assert list(tmp_path.iterdir())
    node.store.failing = ""
    node.append()
    monkeypatch.setattr(archiver, "spare", lambda directory: -1)
    node.run(2)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("opens", "stays"), [(io.BytesIO, False), (Stream, True)])
def test_a_waiting_base_closes_the_file_of_its_snapshot_on_a_full_disk(node, full_disk, monkeypatch, opens, stays):
    snapshots = []
    node.opens = lambda content: snapshots.append(opens(content)) or snapshots[-1]
    node.data = noise(3 << 20)
    monkeypatch.setattr(bases, "READ_AHEAD", 1)
    node.store.failing = "/parts/"
    node.start(seconds=2)
    monkeypatch.setattr(archiver, "spare", lambda directory: -1)
    node.run(1)
    assert snapshots[0].closed != stays


def test_the_base_of_an_earlier_run_leaves_a_full_disk_during_an_outage(node, tmp_path, monkeypatch):
    node.store.failing = "/parts/"
    node.start(seconds=2)
    node.archiver.close(finish=True)
    node.store.failing = ""
    node.start()
    assert list(tmp_path.iterdir())
    monkeypatch.setattr(archiver, "spare", lambda directory: -1)
    node.run(1)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("restarts", [False, True])
def test_a_full_archive_deletes_its_expired_bases_and_recovers(node, restarts):
    node.data = noise(100_000)
    node.start(archive_keep="28s")
    keep_writing(node, 20)
    node.store.room = node.store.size + 150_000
    node.data = noise(300_000)
    node.append(5)
    node.log.compact(node.log.last_index)
    node.run(6)
    assert node.status.why == "the archive is full"
    if restarts:
        node.archiver.close(finish=False)
        node.start(archive_keep="28s")
    node.run(30)
    assert (node.status.why, node.restorable) == ("", node.log.last_index)


def test_the_parts_of_an_abandoned_base_make_room_for_the_next(node, full_disk):
    node.data = noise(300_000)
    node.store.room = 250_000
    node.start()
    node.store.room = 350_000
    node.term += 1
    node.append()
    node.run(5)
    assert (node.status.why, node.restorable) == ("", 3)


@pytest.mark.parametrize("is_elected", [False, True])
def test_a_base_that_does_not_fit_leaves_its_room_to_the_entries(node, full_disk, is_elected):
    node.start()
    node.data = noise(300_000)
    node.store.room = node.store.size + 200_000
    node.archiver.odd = frozenset({"n2"})
    node.run(1)
    node.store.room = node.store.size
    node.term += is_elected
    for _ in range(30):
        node.append(data=noise(1000))
        node.run(3)
        assert node.restorable == node.log.last_index
    assert node.status.why == "the archive is full"
    node.store.room = None
    node.run(archiver.LONGEST_BASE_PAUSE)
    assert (len(node.store.having("/bases/")), node.status.why) == (2, "")


@pytest.mark.parametrize(("slow", "leads_again"), [("/bases", True), ("/parts/", True), ("/parts/", False)])
def test_a_slow_listing_deletes_no_base_that_another_leader_has_completed(node, monkeypatch, slow, leads_again):
    node.start()
    manifest = {name: node.store.pop(name) for name in node.store.having("/bases/")}
    parts = node.store.having("/parts/")
    list_names = node.store.names

    def list_slowly(folder):
        names = list_names(folder)
        if slow in folder and any(verb == "folders" and name.endswith("/parts.") for _, verb, name in node.store.requests):
            monkeypatch.setattr(node.store, "names", list_names)
            node.leads, node.term = leads_again, 3
            node.append()
            node.store.update(manifest)
            node.turns.sleep(2)
        return names

    node.store.requests.clear()
    monkeypatch.setattr(node.store, "names", list_slowly)
    node.run(20)
    assert node.term == 3
    assert set(parts) <= set(node.store)


def test_a_full_archive_keeps_the_parts_of_a_base_without_which_it_is_useless(node):
    node.data = noise(300_000)
    node.store.room = 200_000
    node.start()
    node.store.room = node.store.size
    node.append()
    node.run(5)
    node.store.room = None
    node.run(3)
    assert (len(node.backups), node.restorable) == (1, 3)


# -- short runs and slow uplinks --------------------------------------------------------------------------------------------------------


def test_a_slow_uplink_gets_its_base_and_a_burst_of_entries(node):
    node.store.rate = 30_000
    node.data = noise(2_000_000)
    node.start(seconds=80)
    assert (node.status.why, node.restorable) == ("", 2)
    node.append(40, noise(50_000))
    node.run(80)
    assert (node.status.why, node.restorable) == ("", 42)


def test_a_stop_stores_the_base_that_is_due(node, caplog):
    node.start(seconds=0)
    node.archiver.close(finish=True)
    assert (node.restorable, caplog.text) == (2, "")


def test_short_runs_continue_one_base_and_warn_until_it_is_stored(node, tmp_path, caplog):
    node.store.rate = 100_000
    node.data = noise(1_000_000)
    runs = 0
    while not node.store.having("/bases/"):
        assert caplog.text.count("stops before its archive is complete (it has no base yet)") == runs < 6
        node.start(seconds=0)
        began = node.turns.now
        node.archiver.close(finish=True)
        assert node.turns.now - began <= STOP_PATIENCE
        node.run(TIMEOUT)  # The last request ends.
        runs += 1
    node.start()
    assert runs > 1 and node.store.size < 1_100_000
    assert (len(node.backups), node.restorable, list(tmp_path.iterdir())) == (1, node.log.last_index, [])


@pytest.mark.parametrize("keeps", [0, 10, -1])
def test_a_base_whose_file_is_cut_off_is_taken_again(node, tmp_path, keeps):
    node.store.failing = "/parts/"
    node.start()
    node.archiver.close(finish=True)
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:keeps])
    node.store.failing = None
    node.start()
    assert (len(node.backups), node.restorable) == (2, 4)


@pytest.mark.parametrize("event", ["a recovery", "an odd replica"])
def test_an_unfinished_base_in_doubt_is_taken_again(node, event):
    node.store.failing = "/parts/"
    node.start()
    if event == "a recovery":
        node.term = FORCED_TERMS + 1
        node.append()
    else:
        node.archiver.odd = frozenset({"n1"})
    node.run(1)
    node.store.failing = None
    node.run(5)
    assert (len(node.backups), len(node.store.having("/bases/")), node.restorable) == (2, 1, node.log.last_index)


def test_an_unfinished_base_that_has_lost_a_part_gets_no_manifest(node):
    node.store.rate = 100_000
    node.data = noise(500_000)
    node.start(seconds=2)
    del node.store[node.store.having("/parts/")[0]]
    node.run(40)
    assert (len(node.backups), len(node.store.having("/bases/")), node.restorable) == (2, 1, 2)


def test_an_unfinished_base_that_the_archive_has_overtaken_is_dropped(node, tmp_path):
    node.store.failing = "/parts/"
    node.start(archive_keep="28s")
    (file,) = tmp_path.iterdir()
    content = file.read_bytes()
    node.store.failing = None
    keep_writing(node, 10)
    node.archiver.close(finish=False)
    file.write_bytes(content)
    node.run(10)
    node.store.requests.clear()
    node.start(archive_keep="28s")
    stored = [name.rpartition("/")[2] for _, verb, name in node.store.requests if verb == "put" and "/bases/" in name]
    assert [int(name.partition("-")[0]) for name in stored] == [node.log.last_index]


def test_short_runs_take_later_bases_and_prune(node):
    for _ in range(20):
        node.start(seconds=0, archive_keep="28s")
        node.archiver.close(finish=True)
        node.run(7)
    assert (len(node.backups), len(node.store.having("/bases/")), node.restorable) == (20, 4, 40)


def test_a_leader_that_has_handed_over_leaves_the_base_to_its_successor(node, monkeypatch, caplog):
    node.start(seconds=0)
    monkeypatch.setattr(node, "ask", lambda message, **options: SimpleNamespace(term=2, commit_index=2, stored_index=2))
    node.archiver.close(finish=True)
    assert (node.backups, caplog.text) == ([], "")


def test_a_follower_deletes_its_unfinished_base(node, tmp_path):
    node.store.failing = "/parts/"
    node.start()
    assert list(tmp_path.iterdir())
    node.leads, node.leader_id = False, "n2"
    node.run(1)
    assert list(tmp_path.iterdir()) == []


# -- founding ---------------------------------------------------------------------------------------------------------------------------


def obstacle_of(node, **settings):
    node.leads = False
    node.start(entries=0, **settings)
    assert node.store.requests == []
    assert node.archiver.founding_obstacle() == f"this node reads {settings.get('archive', URL)} before it founds a cluster"
    node.run(TICK)
    return node.archiver.founding_obstacle()


def test_an_empty_archive_allows_a_founding_for_a_while(node):
    assert obstacle_of(node) == ""
    node.run(4 * FRESH)
    assert node.store.pauses("folders") == [2 + TICK] * 2
    assert node.archiver.founding_obstacle().startswith("this node reads")


def test_an_unreadable_archive_allows_no_founding(node):
    node.store.failing = ""
    assert obstacle_of(node) == "this node founds no cluster until it can read its archive: the bucket is down"


@pytest.mark.parametrize("replicas", [1, 3])
def test_an_archive_with_data_names_the_command_that_restores_it(node, replicas):
    names = sorted(new_name(origin) for origin in ("0000000a", "0000000b", "0000000c"))
    node.store.update({f"{name}/log": b"" for name in names})
    obstacle = obstacle_of(node, bootstrap_expect=replicas)
    assert f"`coterie restore {URL} " in obstacle and " --id n1 --raft-addr " in obstacle
    assert obstacle.endswith(f"`coterie archive delete {URL} {names[2]}`")
    assert ("on only one replica" in obstacle) == (replicas > 1)


# -- the key of a bucket ----------------------------------------------------------------------------------------------------------------

BUCKET = "s3://shop/coterie"  # `Node` replaces the store, so no request is sent.


def test_a_new_bucket_without_a_key_allows_no_founding(node):
    assert "COTERIE_ARCHIVE_KEY=none" in obstacle_of(node, archive=BUCKET)


def test_a_running_cluster_uploads_nothing_to_a_new_bucket_without_a_key(node):
    node.start(archive=BUCKET)
    assert (dict(node.store), node.status.encrypted) == ({}, None)
    assert "COTERIE_ARCHIVE_KEY=none" in node.warnings["archive_behind"]


@pytest.mark.parametrize(("key", "encrypted"), [("none", False), ("sesame-" * 5, True)])
def test_the_status_says_whether_a_bucket_is_encrypted(node, key, encrypted):
    node.start(archive=BUCKET, archive_key=key)
    assert (node.status.encrypted, node.warnings) == (encrypted, {})
    assert {data.startswith(ENCRYPTED) for data in node.store.values()} == {encrypted}


def test_an_existing_bucket_continues_without_a_key(node):
    node.store[f"{new_name('0000000a')}/log"] = b""
    node.start(archive=BUCKET)
    assert (node.restorable, node.status.encrypted) == (2, False)


# -- replicas with another setting ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("own", "of_leader", "leader", "cause"),
    [
        (URL, URL + "/", "n2", None),
        (URL, "file:///other", "n2", "the leader n2 has another one"),
        (URL, "", "n2", "the leader n2 has none"),
        ("", URL, "n2", None),
        (URL, "", "n1", None),
        (URL, "", "", None),
    ],
)
def test_a_replica_warns_if_its_leader_lacks_its_archive(own, of_leader, leader, cause):
    members = [SimpleNamespace(id=name, meta=archive_meta(of_leader)) for name in ("n1", "n2")]
    observed = SimpleNamespace(me="n1", membership=SimpleNamespace(members=members), topology=SimpleNamespace(leader_id=leader))
    assert [cause in each for each in mismatch_warnings(own, observed)] == ([] if cause is None else [True])
