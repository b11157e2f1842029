"""A node process driven by JSON lines.

Commands on standard input, replies and events on standard output.

Each delivery is appended to a file with one unbuffered write, so that the record of deliveries survives SIGKILL.
"""

from __future__ import annotations

import ctypes
import faulthandler
import json
import logging
import os
import signal
import sys
import threading
import time
from typing import Any

import attrs

from coterie import (
    ClusterSupervisor,
    Config,
    CoterieError,
    DeadLetter,
    DeadLetters,
    DeleteTopics,
    HandlerActor,
    Join,
    Leave,
    Publish,
    Read,
    RegisterHandler,
    Retention,
    SetRetention,
    Status,
    Subscribe,
    TransferLeadership,
    Write,
)
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.messages import GetRaftView
from coterie.transport.logs import Log
from tests.support import patience
from tests.support.processes.load import Load, digest
from tests.support.processes.spans import trace_to_files

_out = threading.Lock()


def say(**line: Any) -> None:
    with _out:
        sys.stdout.write(json.dumps(line) + "\n")
        sys.stdout.flush()


class Recorder(HandlerActor):
    """Writes a line for each delivery; raises on data that begin with `poison`."""

    def __init__(self, path: str, node_id: str) -> None:
        super().__init__()
        self.file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self.node_id = node_id
        self.delivered = 0
        self.written = 0
        self.poison = ""
        self.letters: list[DeadLetter] = []
        self.free = threading.Event()
        self.free.set()
        self.tracer: Any = None

    def handle_sync(self, topic: str, data: bytes, record: Any = None) -> None:
        self.free.wait()
        head = data[:40].split(b"|")[0].decode(errors="replace")
        if self.poison and head.startswith(self.poison):
            raise ValueError(f"{self.node_id} cannot read {head!r}")
        row = (json.dumps(topic), record.seq, record.index, record.attempt, os.getpid(), digest(data), head)
        os.write(self.file, ("\t".join(map(str, row)) + "\n").encode())
        self.delivered += 1
        if self.tracer is not None:
            with self.tracer.start_as_current_span("handling"):
                pass

    def handle_dead_letter(self, letter: DeadLetter) -> None:
        self.letters.append(letter)

    def handle_write(self, op: str, request: bytes) -> bytes:
        self.written += 1
        if self.tracer is not None:
            with self.tracer.start_as_current_span("writing"):
                pass
        return f"{self.node_id}:{op}:".encode() + request

    def handle_read(self, op: str, request: bytes) -> bytes:
        return f"{self.node_id}:{op}:{self.written}:".encode() + request


class StuckSink(logging.Handler):
    """A log sink that blocks its writers, like a full pipe without a reader."""

    def __init__(self) -> None:
        super().__init__()
        self.free = threading.Event()
        self.free.set()
        self.waiting = 0

    def handle(self, record: logging.LogRecord) -> bool:
        if not self.free.is_set():
            self.waiting += 1
            self.free.wait()
        return True


class Worker:
    handler: type[Recorder] = Recorder

    def __init__(self, settings: dict[str, Any]) -> None:
        self.sink = StuckSink()
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(threadName)s %(message)s")
        logging.getLogger().addHandler(self.sink)
        for noisy in ("uvicorn", "grpc", "pykka", "asyncio"):
            logging.getLogger(noisy).setLevel(logging.WARNING)
        if "map_bytes" in settings:
            LmdbLog.open.__func__.__defaults__ = (settings["map_bytes"],)  # type: ignore[attr-defined]
        patience.install()
        self.config = Config(**settings["config"])
        self.cluster = ClusterSupervisor.start(self.config)
        recorder = self.handler.start(settings["deliveries"], self.config.node_id)
        self.recorder: Recorder = recorder._actor_weakref()  # type: ignore[assignment]
        self.tracer = self.recorder.tracer = trace_to_files(self.config.node_id)
        self.recorder.poison = settings.get("poison", "")
        self.recorder.strict = "repl_attempts" not in settings["config"]  # A test that limits the attempts expects dead letters.
        if settings.get("handler", True):
            self.cluster.ask(RegisterHandler(recorder))
        self.loads: dict[str, Load] = {}
        threading.Thread(target=self.events, daemon=True).start()

    def events(self) -> None:
        for event in self.cluster.ask(Subscribe(capacity=100_000)):
            say(event=type(event).__name__, **attrs.asdict(event))

    def handle(self, command: dict[str, Any]) -> Any:
        do = getattr(self, "do_" + command.pop("cmd").replace("-", "_"))
        del command["n"]
        if self.tracer is not None and do != self.do_status:
            with self.tracer.start_as_current_span("asking"):
                answer = do(**command)
        else:
            answer = do(**command)
        return attrs.asdict(answer) if attrs.has(type(answer)) else answer

    def do_status(self, local: bool = False, timeout: float = 5) -> Any:
        return self.cluster.ask(Status(local, timeout))

    def do_publish(self, topic: str, data: str, acks: Any = "quorum", message_id: str | None = None, timeout: float | None = None) -> Any:
        return self.cluster.ask(Publish(topic, data.encode(), acks, message_id, timeout=timeout))

    def do_write(self, op: str, data: str, timeout: float | None = None) -> Any:
        return self.cluster.ask(Write(op, data.encode(), timeout)).decode()

    def do_read(self, op: str, data: str, timeout: float | None = None, consistency: Any = None) -> Any:
        return self.cluster.ask(Read(op, data.encode(), timeout, consistency)).decode()

    def do_join(self, id: str, raft_addr: str, timeout: float | None = None) -> Any:  # noqa: A002 - the API's name
        return self.cluster.ask(Join(id, raft_addr, timeout))

    def do_leave(self, id: str, timeout: float | None = None) -> Any:  # noqa: A002 - as above
        return self.cluster.ask(Leave(id, timeout))

    def do_transfer(self, id: str | None = None, timeout: float | None = None) -> Any:  # noqa: A002 - as above
        return self.cluster.ask(TransferLeadership(id, timeout))

    def do_delete_topics(self, topics: list[str]) -> Any:
        return self.cluster.ask(DeleteTopics(tuple(topics)))

    def do_set_retention(self, pattern: str, size: int | None = None) -> Any:
        return self.cluster.ask(SetRetention(Retention(pattern, size=size)))

    def do_load(self, **command: Any) -> Any:
        load = self.loads[command["publisher"]] = Load(self.cluster, command, say)
        load.start()
        return True

    def do_stop_load(self, publisher: str) -> Any:
        self.loads[publisher].stopping.set()
        return True

    def do_tell_too_much(self) -> Any:
        """Send a publish that is refused, without waiting for the result."""
        self.cluster.tell(Publish("t", bytes(self.config.max_payload + 1)))
        return True

    def do_clock(self, ahead: float) -> Any:
        """Let the wall clock of this process be off by some seconds."""
        time.time = lambda: time.time_ns() / 1e9 + ahead
        return True

    def do_crash(self) -> Any:
        """Send the events actor a message that it does not accept."""
        self.cluster.actor._components.events.tell("nonsense")  # type: ignore[union-attr]
        return True

    def do_ignore_events(self) -> Any:
        """Open a stream of events without reading it."""
        self.unread = self.cluster.ask(Subscribe(capacity=1))
        return True

    def do_fill_map(self, share: float) -> Any:
        """Publish until the file of the Raft log has used this share of its map."""
        store = self.cluster.actor._components.stores["raft"]  # type: ignore[union-attr]
        while (usage := store.usage()).used_bytes < share * usage.map_bytes:
            self.cluster.ask(Publish("filling", bytes(20_000)))
        return usage.used_bytes / usage.map_bytes

    def do_stall(self, on: bool) -> Any:
        """Block the handler in its next call, or release it."""
        (self.recorder.free.clear if on else self.recorder.free.set)()
        return True

    def do_poison(self, begins: str) -> Any:
        """Make the handler raise on data with this prefix; "" stops it."""
        self.recorder.poison = begins
        return True

    def do_letters(self, handled: bool = False) -> Any:
        """Return the dead letters in the buffer, or those that the handler received."""
        letters = list(self.recorder.letters) if handled else self.cluster.ask(DeadLetters(limit=1000)).letters
        return [(x.letter, x.node, x.topic, x.seq, x.attempts, x.data.decode()) for x in letters]

    def do_raft(self) -> Any:
        """Return the current counters of the Raft actor. A node in a process of its own shows only those above zero."""
        if not self.config.runs_in_thread:
            return {name.removeprefix("raft: "): count for name, count in self.cluster.ask(Status(local=True)).dropped.items()}
        components = self.cluster.actor._components  # type: ignore[union-attr]
        return components.raft.ask(GetRaftView(), timeout=10).counters

    def do_hold(self, seconds: float) -> Any:
        """Hold the interpreter lock, like a long call into C that does not release it."""
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return True

    def do_log(self, lines: int) -> Any:
        """Log this many lines."""
        log = Log("coterie.test", self.config.node_id, "test")
        for number in range(lines):
            log.info("line %d", number)
        return True

    def do_block_logs(self, on: bool) -> Any:
        """Block or release the log sink; return how many threads wait in it."""
        (self.sink.free.clear if on else self.sink.free.set)()
        return self.sink.waiting

    def serve(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if command["cmd"] == "stop":
                break
            threading.Thread(target=self.answer, args=(command,), daemon=True).start()
        self.cluster.stop()
        say(event="stopped")

    def answer(self, command: dict[str, Any]) -> None:
        number = command["n"]
        try:
            say(reply=number, value=self.handle(command))
        except Exception as error:  # noqa: BLE001 - the caller gets the error
            say(reply=number, error=type(error).__name__, text=str(error))


def main(kind: type[Worker] = Worker) -> None:
    settings = json.loads(sys.argv[1])
    faulthandler.register(signal.SIGUSR1)  # prints the stack of every thread on standard error, to debug a test that hangs
    try:
        worker = kind(settings)
    except CoterieError as error:
        say(event="failed", error=type(error).__name__, text=str(error))
        sys.exit(2)
    say(event="started", addresses=worker.cluster.addresses())
    worker.serve()


if __name__ == "__main__":
    main()
