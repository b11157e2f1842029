"""A record on which a function or a handler fails keeps its place, until it succeeds or an operator skips it."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import threading
import time
from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner

from coterie import Cluster, HandlerActor, HandlerFailed, Indeterminate, InvalidRequest, NoQuorum, NotDelivered, Overloaded, RejectRecord
from coterie.cli.cluster import topics
from coterie.testing import FREE_PORT, LocalCluster
from tests.support.hostile.attacked_cluster import call
from tests.support.lines import complete_lines
from tests.support.processes.job_worker import FORKS
from tests.support.waiting import PATIENT, eventually

ATTEMPTS = 2
WINDOW = 16
PORTS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)


@pytest.fixture(scope="module")
def cluster():
    settings = PATIENT | {"slow_member_timeout": "1h"}
    with LocalCluster(repl_retry=0.02, repl_attempts=ATTEMPTS, repl_window=WINDOW, **settings) as cluster:
        yield cluster


class Books:
    """Books numbers, and fails on those in `broken`."""

    def __init__(self, *broken):
        self.broken = set(broken)
        self.tried = []
        self.booked = []

    def book(self, number: int) -> None:
        self.tried.append(number)
        if number in self.broken:
            raise ConnectionError("the database is down")
        self.booked.append(number)


def post(node, path, **body):
    return json.loads(call(node.ref.addresses()["http"], "POST", path, body)[1])


def command(node, *arguments):
    result = CliRunner().invoke(topics, [*arguments, "--addr", node.ref.addresses()["http"], "--output", "table"])
    return result.exit_code, result.output


def letters(node, topic):
    return [(letter.seq, letter.handler) for letter in node.dead_letters(topic=topic).letters]


def await_failures(node, topic, count=ATTEMPTS + 1):
    return eventually(lambda: [row for row in node.status().failing if row.topic == topic and row.attempts >= count], "it fails")[0]


@pytest.mark.parametrize("each", [pytest.param("cluster", marks=pytest.mark.smoke), "node"])
def test_a_failing_record_keeps_its_place_and_delays_only_its_topic(cluster, each):
    books, copies = Books(1), 3 if each == "node" else 1
    cluster.on(f"kept-{each}.*", each=each, name=f"kept-{each}")(books.book)
    cluster.publish_many(f"kept-{each}.a", [1, 2])
    eventually(lambda: books.tried.count(1) > (ATTEMPTS + 1) * copies, "the record has had more attempts than repl_attempts")
    cluster.publish(f"kept-{each}.b", 9, acks="all")
    assert books.booked == [9] * copies

    books.broken.clear()
    cluster.publish(f"kept-{each}.a", 3, acks="all")
    assert sorted(books.booked) == sorted([9, 1, 2, 3] * copies)
    assert list(dict.fromkeys(books.booked)) == [9, 1, 2, 3]
    assert letters(cluster["n1"], f"kept-{each}.a") == []


@pytest.mark.parametrize("options", [{"each": "cluster", "strict": False}, {"each": "process"}], ids=["lenient", "process"])
def test_without_strict_or_a_position_the_record_becomes_a_letter(cluster, options):
    books, name = Books(1), f"aside-{options['each']}"
    cluster.on(name, name=name, **options)(books.book)
    cluster.publish_many(name, [1, 2])
    eventually(lambda: 2 in books.booked, "the next record is booked")
    assert eventually(lambda: letters(cluster["n1"], name), "the letter is listed") == [(1, name)]


def test_the_pauses_grow(cluster):
    times = []

    @cluster.on("pauses", each="cluster", name="pauses")
    def book(number: int) -> None:
        times.append(time.monotonic())
        if len(times) < 6:
            raise ConnectionError("the database is down")

    cluster.publish("pauses", 1, acks="all")
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert all(pause >= least for pause, least in zip(pauses, (0.02, 0.04, 0.08, 0.16, 0.32), strict=True))


def test_a_failing_record_stays_first_after_a_takeover(cluster):
    books = Books(1)
    cluster.on("moves", each="cluster", name="moves")(books.book)
    cluster.publish_many("moves", [1, 2])
    eventually(lambda: books.tried.count(1) > ATTEMPTS, "the record fails")
    positions = cluster.map("coterie.on/moves", int)
    token = positions.get("token")
    assert post(cluster["n1"], "/break-lock", lock="coterie.on/moves")["broken"]
    eventually(lambda: positions.get("token") != token, "another process takes over")
    before = len(books.tried)
    eventually(lambda: len(books.tried) > before + ATTEMPTS, "the next process fails too")
    assert set(books.tried) == {1}
    assert post(cluster["n2"], "/skip-record", topic="moves", seq=1, name="moves")["accepted"]
    cluster.publish("moves", 3, acks="all")
    assert books.booked == [2, 3]


def test_strict_must_be_true_or_false(cluster):
    with pytest.raises(InvalidRequest, match="strict='no': give True or False"):
        cluster.on("any", each="node", name="any", strict="no")(Books().book)


class Declined(HandlerFailed):
    pass


@pytest.mark.parametrize(
    "error", [RejectRecord("no"), Declined("no"), ExceptionGroup("all", [Declined("no")])], ids=lambda e: type(e).__name__
)
def test_a_deliberate_error_makes_a_letter_at_once(cluster, error):
    calls, name = [], f"deliberate-{type(error).__name__}"

    @cluster.on(name, each="cluster", name=name)
    def book(number: int) -> None:
        calls.append(number)
        raise error

    cluster.publish(name, 1, acks="all")
    assert calls == [1]
    assert eventually(lambda: letters(cluster["n1"], name), "the letter is listed") == [(1, name)]


@pytest.mark.parametrize("each", ["cluster", "node"])
def test_publishers_continue_behind_a_stuck_record(cluster, each):
    books, name = Books(0), f"window-{each}"
    cluster.on(name, each=each, name=name)(books.book)
    for number in range(4 * WINDOW):
        cluster.publish(name, number)

    def is_committed_but_not_delivered():
        with pytest.raises((NotDelivered, Indeterminate, NoQuorum, Overloaded)) as raised:
            cluster.publish(name, -1, acks="all", message_id="last", timeout=2)
        return raised.type is NotDelivered  # On a busy host, the timeout may end before the commit.

    eventually(is_committed_but_not_delivered)
    assert books.booked == []
    books.broken.clear()
    assert post(cluster["n1"], "/retry-records", topic=name)["accepted"]
    cluster.publish(name, -2, acks="all")
    assert list(dict.fromkeys(books.booked)) == [*range(4 * WINDOW), -1, -2]


@pytest.mark.parametrize("each", ["cluster", "node"])
def test_a_skip_holds_on_all_nodes_and_leaves_one_letter(cluster, each):
    books, others, name = Books(2), Books(), f"skip-{each}"
    cluster.on(name, each=each, name=name)(books.book)
    cluster.on(name, each="cluster", name=f"other {name}")(others.book)
    cluster.publish_many(name, [1, 2, 3])
    remedy = f"`coterie topics skip {name} 2 --name {name}`"
    eventually(lambda: any(remedy in warning for warning in cluster["n2"].status().warnings), "the status names the command")
    assert "ConnectionError: the database is down" in " ".join(command(cluster["n2"])[1].split())

    code, output = command(cluster["n2"], "skip", name, "2", "--name", name)
    assert (code, output.partition(",")[0]) == (0, f"{name} seq 2 is skipped")
    assert post(cluster["n3"], "/skip-record", topic=name, seq=2, name=name) == {"accepted": True, "letter": None}
    cluster.publish(name, 4, acks="all")
    assert sorted(books.booked) == sorted([1, 3, 4] * (3 if each == "node" else 1))
    assert others.booked == [1, 2, 3, 4]
    assert eventually(lambda: letters(cluster["n1"], name), "the letter is listed") == [(2, name)]
    eventually(lambda: not any(name in warning for warning in cluster["n2"].status().warnings), "the warning ends")


def test_a_skip_that_could_have_no_effect_is_refused(cluster):
    cluster.on("refused", each="cluster", name="refuser")(Books().book)
    cluster.publish("refused", 1, acks="all")
    node = cluster["n1"]
    assert "has no such record" in post(node, "/skip-record", topic="refused", seq=2, name="refuser")["error"]
    assert "name one of 'refuser'" in post(node, "/skip-record", topic="refused", seq=1, name="typo")["error"]
    assert "already past this record" in post(node, "/skip-record", topic="refused", seq=1, name="refuser")["error"]
    assert "give the number of the record" in post(node, "/skip-record", topic="refused", name="refuser")["error"]
    assert letters(node, "refused") == []


def test_a_retry_ends_the_pause_and_a_skip_holds_for_a_replay(tmp_path):
    settings = {"node_id": "n1", "bootstrap": True, "data_dir": tmp_path, "repl_retry": "1h", **PORTS}
    books = Books(1, 2)
    with Cluster(**settings) as node:
        node.on("prices", each="node", name="copy")(books.book)
        node.publish_many("prices", [1, 2, 3])
        await_failures(node, "prices", 1)
        books.broken.remove(1)
        assert command(node, "retry")[0] == 0
        eventually(lambda: books.tried == [1, 1, 2], "the record runs again")
        assert post(node, "/skip-record", topic="prices", seq=2, name="copy")["letter"] == 1
        eventually(lambda: books.booked == [1, 3], "the topic continues")

    replay = Books()
    node = Cluster(**settings)
    node.on("prices", each="process", name="copy", start="oldest")(replay.book)
    with node:
        eventually(lambda: 3 in replay.booked, "the replay ends")
        assert replay.tried == [1, 3]
        assert letters(node, "prices") == [(2, "copy")]


@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_the_main_handler_keeps_the_order_unless_it_is_not_strict(tmp_path, isolation):
    books = Books(1, 3)

    class Main(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            books.book(int(data))

    settings = {"node_id": "n1", "bootstrap": True, "data_dir": tmp_path, "repl_retry": 0.02, "repl_attempts": ATTEMPTS, **PORTS}
    with Cluster(isolation=isolation, **settings) as node:
        handler = Main.start()
        node.register(handler)
        node.publish_many("main", [1, 2, 3, 4])
        await_failures(node, "main")
        assert books.booked == []
        assert post(node, "/skip-record", topic="main", seq=1)["accepted"]
        eventually(lambda: books.tried.count(3) > ATTEMPTS, "the next failing record keeps its place too")
        assert books.booked == [2]
        node.register(handler, strict=False)
        eventually(lambda: books.booked == [2, 4], "the record steps aside")
    handler.stop()


def work(config, directory, each, strict):
    """The program of a worker, which dies of the number 13."""
    calls, cluster = os.open(Path(directory, "calls"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), Cluster(**config)

    @cluster.on("images.*", each=each, name="resize", strict=strict, start="oldest")
    def resize(number: int) -> None:
        if number == 13:
            os.kill(os.getpid(), signal.SIGKILL)
        os.write(calls, b"%d\n" % number)

    with cluster:
        threading.Event().wait()


@contextlib.contextmanager
def restarted_worker(*arguments):
    """Yield a function that starts a worker if none is alive, and returns the numbers that the workers have handled."""
    workers = []

    def handled():
        if not workers or not workers[-1].is_alive():
            workers.append(FORKS.Process(target=work, args=arguments))
            workers[-1].start()
        calls = Path(arguments[1], "calls")
        return set(map(int, complete_lines(calls))) if calls.exists() else set()

    try:
        yield handled
    finally:
        for worker in workers:
            worker.kill()
            worker.join()


@pytest.mark.parametrize(("each", "strict"), [("cluster", True), pytest.param("node", True, marks=pytest.mark.long), ("node", False)])
def test_a_record_that_kills_its_process_is_found(tmp_path, each, strict):
    config = {"node_id": "n1", "bootstrap": True, "data_dir": str(tmp_path / "n1"), "repl_retry": 0.05, "repl_attempts": ATTEMPTS, **PORTS}
    with Cluster(**config) as node, restarted_worker(config, str(tmp_path), each, strict) as handled:
        node.publish_many("images.a", [12, 13, 14])
        node.publish("images.b", 20)
        if strict:

            def blamed():
                return 20 in handled() and [row for row in node.status().failing if (row.topic, row.seq) == ("images.a", 2)]

            assert "its process or its actor has ended" in eventually(blamed, "the status names the record", within=120)[0].error
            assert handled() == {12, 20}
            assert post(node, "/skip-record", topic="images.a", seq=2, name="resize")["accepted"]
        eventually(lambda: handled() == {12, 14, 20}, "the topic continues", within=120)
        assert eventually(lambda: letters(node, "images.a"), "the letter is listed") == [(2, "resize")]
        assert letters(node, "images.b") == []
