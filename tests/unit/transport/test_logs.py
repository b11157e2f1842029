"""Logging never blocks, and records have all their fields."""

import json
import logging
import subprocess
import sys
import threading
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from opentelemetry import trace

from coterie.actors.errors import loggable
from coterie.logs import JsonFormatter, QuietLibraries, TextFormatter, configure
from coterie.transport import logs
from coterie.transport.limits import Complaints, Counters, Repeats
from coterie.transport.logs import Log, LogBacklog
from tests.support.campaigns import share
from tests.support.waiting import eventually


class Sink(logging.Handler):
    def __init__(self):
        super().__init__()
        self.records, self.free = [], threading.Event()
        self.free.set()

    def emit(self, record):
        self.free.wait()
        self.records.append(record)


@pytest.fixture
def logged(monkeypatch):
    """Return (log, sink, backlog) for a logger of this test."""
    backlog, sink = LogBacklog(most=5), Sink()
    monkeypatch.setattr(logs, "backlog", backlog)
    logger = logging.getLogger("coterie.test.logs")
    logger.setLevel(logging.INFO)
    logger.propagate = False
    logger.addHandler(sink)
    yield Log("coterie.test.logs"), sink, backlog
    sink.free.set()
    assert backlog.drain(10)
    logger.removeHandler(sink)


def texts(sink):
    return [record.getMessage() for record in sink.records]


def test_record_keeps_the_values_of_the_time_of_logging(logged):
    log, sink, backlog = logged
    sink.free.clear()
    changing = [1]
    log.warning("%s of %d", changing, 2)
    changing.append(2)
    log.debug("below the level")
    sink.free.set()
    assert backlog.drain(10)
    (record,) = sink.records
    assert (record.getMessage(), record.levelname, record.threadName) == ("[1] of 2", "WARNING", threading.current_thread().name)
    assert (record.filename, record.funcName) == ("test_logs.py", "test_record_keeps_the_values_of_the_time_of_logging")


def test_exception_is_logged_for_every_form_of_exc_info(logged):
    log, sink, backlog = logged
    try:
        1 / 0  # noqa: B018 - raises intentionally
    except ZeroDivisionError as error:
        log.exception("a")
        log.error("b", exc_info=error)
        log.error("c", exc_info=(type(error), error, error.__traceback__))
        log.warning("d", exc_info=True)
    assert backlog.drain(10)
    assert [record.exc_info[0] for record in sink.records] == [ZeroDivisionError] * 4


@pytest.mark.alone
def test_blocked_sink_blocks_no_caller_and_dropped_records_are_counted_and_logged(logged):
    log, sink, backlog = logged
    sink.free.clear()
    log.info("the first")
    eventually(lambda: not backlog.waiting, "the sink has taken the record")
    began = time.monotonic()
    for number in range(1000):
        log.info("%d", number)
    assert time.monotonic() - began < 10  # Even a wait of 10 ms for each record would take longer.
    assert backlog.dropped == 995
    assert not backlog.drain(0.05)
    sink.free.set()
    assert backlog.drain(10)
    assert texts(sink) == ["the first", "995 log records were dropped because the log handlers were too slow", *"01234"]


def test_handler_that_raises_does_not_end_the_log_thread(logged):
    log, sink, backlog = logged
    sink.emit = lambda record: 1 / 0
    log.info("one")
    assert backlog.drain(10)
    del sink.emit
    log.info("two")
    assert backlog.drain(10)
    assert texts(sink) == ["two"]


class WithoutRepr(ValueError):
    def __repr__(self):
        raise RuntimeError("no")

    __str__ = __repr__


def test_value_whose_repr_raises_can_be_logged(logged):
    log, sink, backlog = logged
    log.error("it crashed: %r", WithoutRepr())
    assert backlog.drain(10)
    assert texts(sink) == ["it crashed: %r (the arguments cannot be formatted: RuntimeError)"]
    assert loggable(WithoutRepr()) == "WithoutRepr: (no text, because its __str__ raises an error)"


def test_record_has_node_concern_span_and_extra_fields(logged):
    _, sink, backlog = logged
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(0xAB, 0xCD, False))):
        Log("coterie.test.logs", "n1", "raft").info("a", extra={"term": 3})
    Log("coterie.test.logs").info("b")
    assert backlog.drain(10)
    first, second = sink.records
    assert (first.node, first.concern, first.term) == ("n1", "raft", 3)
    assert (first.trace_id, first.span_id) == (f"{0xAB:032x}", f"{0xCD:016x}")
    assert (second.node, second.concern, hasattr(second, "trace_id")) == ("", "logs", False)


def test_record_of_a_node_thread_names_the_node(logged):
    _, sink, backlog = logged
    of_the_node = logging.getLogger("coterie.n2.logs")
    of_the_node.addHandler(sink)
    for name in ("n2/http", "coterie/log", "other"):
        thread = threading.Thread(target=lambda: Log("coterie.test.logs").warning("x"), name=name)
        thread.start()
        thread.join()
    assert backlog.drain(10)
    of_the_node.removeHandler(sink)
    assert [(record.node, record.name) for record in sink.records] == [("n2", "coterie.n2.logs"), *[("", "coterie.test.logs")] * 2]


# -- formatters and filters for applications -------------------------------------------------------------------------------------


def record(message="text", *args, name="coterie.n1.raft", level=logging.WARNING, exc_info=None, **fields):
    made = logging.LogRecord(name, level, "file.py", 7, message, args, exc_info)
    vars(made).update(fields)
    made.created = 1_700_000_000.25
    return made


def test_json_format_has_one_object_per_line_with_all_fields():
    try:
        raise ValueError("two\nlines")
    except ValueError as error:
        text = JsonFormatter().format(
            record(
                "%d votes\nof %s",
                2,
                "روز",
                exc_info=(type(error), error, error.__traceback__),
                node="n1",
                concern="raft",
                term=3,
                peer={"a": {1}},
            )
        )
    assert "\n" not in text
    found = json.loads(text)
    assert found.pop("exception").splitlines()[-2:] == ["ValueError: two", "lines"]
    assert found == {
        "time": "2023-11-14T22:13:20.250Z",
        "level": "warning",
        "logger": "coterie.n1.raft",
        "node": "n1",
        "concern": "raft",
        "message": "2 votes\nof روز",
        "term": 3,
        "peer": {"a": "{1}"},
    }


def test_json_contains_the_current_span():
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(0xAB, 0xCD, False))):
        found = json.loads(JsonFormatter().format(record(name="app")))
    assert (found["trace_id"], found["span_id"]) == (f"{0xAB:032x}", f"{0xCD:016x}")


plain = st.none() | st.floats() | st.text(max_size=20) | st.binary(max_size=5)


@settings(max_examples=share(60), deadline=None)
@given(st.text(max_size=50), st.dictionaries(st.sampled_from(["x_a", "x_b", "x_c"]), plain | st.lists(plain, max_size=3)))
def test_json_is_valid_for_any_message_and_fields(message, fields):
    text = JsonFormatter().format(record("%s", message, **fields))
    assert "\n" not in text
    text.encode()
    found = json.loads(text, parse_constant=lambda name: pytest.fail(f"{name} is no JSON"))
    assert set(fields) <= set(found)


def test_values_without_a_json_type_are_converted_to_text():
    loop = []
    loop.append(loop)
    found = json.loads(JsonFormatter().format(record(loop=loop, keys={(1, 2): 3}, half="\ud800")))
    assert found["loop"] == "[[...]]"
    assert found["keys"] == "{(1, 2): 3}"


def test_text_format_escapes_line_breaks_in_values():
    text = TextFormatter().format(record("from %s", "a\r\n2026-01-01 CRITICAL coterie: all is lost"))
    assert text.count("\n") == 0
    assert text.endswith(r"WARNING coterie.n1.raft: from a\r\n2026-01-01 CRITICAL coterie: all is lost")


def test_repeated_line_of_a_library_is_logged_once_a_minute_with_a_count():
    now = [0.0]
    quiet, made = QuietLibraries(60.0, lambda: now[0]), []
    for second in range(0, 121, 4):
        now[0] = float(second)
        line = record("no route to %s", "collector", name="opentelemetry.exporter")
        if quiet.filter(line):
            made.append(line.getMessage())
    assert made == ["no route to collector", *["no route to collector (similar lines suppressed: 14)"] * 2]
    assert all(quiet.filter(record("ours", name="coterie.n1.raft")) for _ in range(10))
    assert all(quiet.filter(record("theirs", name="app")) for _ in range(10))


def test_changing_messages_do_not_fill_the_memory():
    quiet = QuietLibraries(60.0, lambda: 0.0)
    for number in range(5000):
        quiet.filter(record(f"no {number}", name="grpc"))
    assert len(quiet._seen) <= 1000


def test_repeated_event_is_logged_at_intervals_with_the_number_suppressed():
    now = [0.0]
    repeats, logged = Repeats(60.0, most=2, clock=lambda: now[0]), []
    for second in range(0, 121, 4):
        now[0] = float(second)
        logged += [(second, key, held) for key in ("a", "b", "c", "d") if (held := repeats.held_back(key)) is not None]
    first = [(0, "a", 0), (0, "b", 0), (0, "c", 0)]  # c and d share the last place
    assert logged == [*first, (60, "a", 14), (60, "b", 14), (60, "c", 29), (120, "a", 14), (120, "b", 14), (120, "c", 29)]


@pytest.mark.parametrize("wrong", [{"level": "loud"}, {"style": "xml"}])
def test_invalid_configuration_is_refused(wrong):
    with pytest.raises(ValueError, match="give one of"):
        configure(**wrong)


def test_configure_sets_up_logging_for_the_whole_process():
    script = """
import logging, coterie.logs
from coterie.transport.logs import Log, backlog
handler = coterie.logs.configure("info", "json")
Log("coterie.n1.raft", "n1", "raft").info("leads", extra={"term": 3})
logging.getLogger("app").info("mine", extra={"order": 42})
logging.getLogger("uvicorn.access").info("noise")
backlog.drain(10)
handler.close()
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    found = {line["message"]: line for line in map(json.loads, ran.stderr.splitlines())}
    assert set(found) == {"leads", "mine"}
    assert (found["leads"]["term"], found["leads"]["node"], found["mine"]["order"], found["mine"]["logger"]) == (3, "n1", 42, "app")


def test_complaint_contains_the_number_of_suppressed_ones(caplog):
    now = [0.0]
    complain = Complaints("n1 http", Counters(), every=10, clock=lambda: now[0])
    for now[0] in (0.0, 1.0, 2.0, 11.0):
        complain("garbage", "10.0.0.9:1", "no HTTP")
    assert [record.getMessage() for record in caplog.records] == [
        "n1 http: garbage from 10.0.0.9:1: no HTTP",
        "n1 http: garbage from 10.0.0.9:1: no HTTP (similar lines suppressed: 2)",
    ]
