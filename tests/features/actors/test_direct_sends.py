"""Asks and tells of a process that has no other call under way, through a node in another process."""

from __future__ import annotations

import threading
from pathlib import Path

import attrs
import pytest

from coterie import ClusterActor
from coterie.durable.encoding.outputs import mail_of
from coterie.state.durable.commands import SendMail
from coterie.state.durable.replies import decode_outcomes
from coterie.state.messages import request
from tests.support.processes.commands import ROOT
from tests.support.processes.programs import output_of

PROGRAM = """
import os, signal, sys, threading
from pathlib import Path
import coterie
from coterie import Cluster, ClusterActor, DeadlineExceeded, HandlerFailed, InvalidRequest

began, gate = threading.Event(), threading.Event()

class Notes(ClusterActor[list[str]]):
    def add(self, word: str) -> str:
        self.state.append(word)
        return " ".join(self.state)

    def add_later(self, word: str) -> str:
        began.set()
        gate.wait()
        return self.add(word)

    def add_and_kill(self, word: str, pid: int) -> str:
        if not began.is_set():
            began.set()
            os.kill(pid, signal.SIGKILL)
        return self.add(word)

    def refuse(self) -> None:
        raise HandlerFailed("sold out")

def error_of(call, *args):
    try:
        call(*args)
    except (Exception, KeyboardInterrupt) as error:
        return type(error).__name__

cluster = Cluster(SETTINGS, data_dir="data")
cluster.start()
ada, bob = (cluster.actor_named("notes", Notes, key=key) for key in ("ada", "bob"))
"""
WORKER = """
from tests.support.processes.nodes import node_of, pause_process

# The worker has its own cluster object, since its open reads would keep the caller from reading its answers itself.
worker = Cluster(SETTINGS, data_dir="data")
worker.start()
worker.register(Notes, name="notes", each="key")
bob.ask(Notes.add, "ready")
node = node_of(Path("data"))
"""


def lines_of(directory: Path, story: str) -> list[str]:
    """Run a story in a process that has the caller and the worker, and return what it prints."""
    output_of(directory, PROGRAM + WORKER + story + "worker.stop(); cluster.stop()", PYTHONPATH=str(ROOT))
    return (directory / "stdout").read_text().splitlines()


OUTCOMES = """
ada.tell(Notes.add, "a")
once = ada.using(message_id="once")
print(once.ask(Notes.add, "b"), "/", once.ask(Notes.add, "b"))
print(error_of(once.ask, Notes.refuse), error_of(ada.ask, Notes.refuse))
told = ada.using(message_id="told")
told.tell(Notes.add, "c")
print(ada.ask(Notes.add, "d"), error_of(told.ask, Notes.add, "c"))
print(error_of(cluster.actor_named("nobody").ask, 1), error_of(cluster.actor_named("nobody").tell, 1))
"""


def test_each_outcome_reaches_its_caller(tmp_path: Path) -> None:
    assert lines_of(tmp_path, OUTCOMES) == [
        "a b / a b",
        "IdConflict HandlerFailed",
        "a b c d AlreadyApplied",
        "InvalidRequest InvalidRequest",
    ]


ORDER = """
for number in range(0, 60, 3):
    ada.submit(Notes.add, str(number))
    ada.submit(Notes.add, str(number + 1))
    words = ada.ask(Notes.add, str(number + 2))
print(words)
"""


def test_an_ask_does_not_overtake_calls_for_which_nobody_waits(tmp_path: Path) -> None:
    assert lines_of(tmp_path, ORDER) == [" ".join(map(str, range(60)))]


SLOW = """
print(error_of(ada.using(timeout=5, message_id="slow").ask, Notes.add_later, "a"))
again = threading.Thread(target=lambda: print(ada.using(message_id="slow").ask(Notes.add_later, "a")))
again.start()
print(bob.ask(Notes.add, "b"))
gate.set()
again.join()
"""


def test_a_slow_ask_keeps_its_deadline_and_lets_other_keys_answer(tmp_path: Path) -> None:
    assert lines_of(tmp_path, SLOW) == ["DeadlineExceeded", "ready b", "a"]


DEATH = """
print(ada.ask(Notes.add_and_kill, "a", node))
print(ada.ask(Notes.add, "b"), node_of(Path("data")) != node)
"""


def test_an_ask_takes_effect_once_if_the_node_dies_before_the_reply(tmp_path: Path) -> None:
    assert lines_of(tmp_path, DEATH) == ["a", "a b True"]


FROZEN = """
pause_process(node)
print(error_of(ada.using(timeout=5, message_id="first").ask, Notes.add, "a"))
os.kill(node, signal.SIGCONT)
print(ada.ask(Notes.add, "b"), "/", ada.using(message_id="first").ask(Notes.add, "a"))
"""


def test_an_ask_to_a_frozen_node_times_out_and_keeps_its_place(tmp_path: Path) -> None:
    assert lines_of(tmp_path, FROZEN) == ["DeadlineExceeded", "a b / a"]


INTERRUPTED = """
pause_process(node)
signal.signal(signal.SIGALRM, signal.default_int_handler)
signal.alarm(1)
print(error_of(ada.ask, Notes.add, "a"))
later = ada.submit(Notes.add, "b")
os.kill(node, signal.SIGCONT)
print(later.get())
"""


def test_an_interrupted_ask_goes_on_and_keeps_its_place(tmp_path: Path) -> None:
    assert lines_of(tmp_path, INTERRUPTED) == ["KeyboardInterrupt", "a b"]


HANDLER = """
def run_handler(frame, event, function):
    # Python can run a signal handler when a function begins, and when a built-in one has returned.
    global passed
    if event == "c_return" and function.__name__ == "__enter__":  # Python runs no handler before the block has begun.
        return
    if event in ("call", "c_return") and (passed := passed + 1) == place:
        try:
            inner.submit(Notes.add, "inner").get(timeout=10)
        except Exception:
            print("no reply in", frame.f_code.co_name, flush=True)
            os._exit(0)

outer, inner = (CALLER.actor_named("notes", Notes, key=key) for key in ("outer", "inner"))
outer.ask(Notes.add, "first")
place = passed = 0
while passed >= place:
    place, passed = place + 1, 0
    sys.setprofile(run_handler)
    outer.ask(Notes.add, "outer")
    sys.setprofile(None)
print(len(outer.state()) - place, place - len(inner.state()))
"""


@pytest.mark.long
@pytest.mark.parametrize("caller", ["cluster", "worker"])
def test_a_signal_handler_gets_a_reply_wherever_it_interrupts_an_ask(tmp_path: Path, caller: str) -> None:
    assert lines_of(tmp_path, HANDLER.replace("CALLER", caller)) == ["1 1"]


CTRL_C = """
def interrupt(frame, event, function):
    global passed
    if event == "c_return" and function.__name__ == "__enter__":  # Python runs no handler before the block has begun.
        return
    if event in ("call", "c_return") and (passed := passed + 1) == place:
        print(place, frame.f_code.co_qualname, frame.f_lineno, file=sys.stderr, flush=True)
        raise KeyboardInterrupt

def goes_alone():
    called = set()
    sys.setprofile(lambda frame, *_: called.add(frame.f_code))
    ada.ask(Notes.add, "next")
    sys.setprofile(None)
    return direct_sends.attempt.__code__ in called

place = passed = 0
while passed >= place:
    place, passed = place + 1, 0
    with contextlib.suppress(KeyboardInterrupt):
        sys.setprofile(interrupt)
        bob.ask(Notes.add, str(place))
        sys.setprofile(None)
    eventually(goes_alone)
numbers = [int(word) for word in bob.state()[1:]]
print(numbers == sorted(set(numbers)), numbers[-1] == place)
"""


@pytest.mark.long
def test_asks_go_alone_again_wherever_ctrl_c_has_interrupted_one(tmp_path: Path) -> None:
    imports = "import contextlib\nfrom coterie.durable.caller import direct_sends\nfrom tests.support.waiting import eventually\n"
    assert lines_of(tmp_path, imports + CTRL_C) == ["True True"]


SIGNALS = """
pause_process(node)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
threading.Timer(5, os.kill, (node, signal.SIGCONT)).start()
print(error_of(ada.using(timeout=4.6).ask, Notes.add, "a"))
signal.setitimer(signal.ITIMER_REAL, 0)
print(ada.ask(Notes.add, "b"))
"""


def test_signals_do_not_prolong_an_ask_to_a_frozen_node(tmp_path: Path) -> None:
    assert lines_of(tmp_path, SIGNALS) == ["DeadlineExceeded", "a b"]


def test_the_node_adds_a_reply_to_its_answer_but_does_not_wait_long_for_one(cluster, run) -> None:
    gate = threading.Event()

    class Tally(ClusterActor[int]):
        def on_receive(self, message: int) -> int:
            gate.wait()
            self.state += message
            return self.state

    def replies() -> list[str]:
        applied = cluster.ref.ask(attrs.evolve(request(SendMail("tally", [mail])), awaits=mail.ticket))
        return [reply.kind for reply in decode_outcomes(applied.replies).values()]

    run(Tally, "tally")
    mail = mail_of("tally", 5, "once", asks=True)
    assert replies() == []
    gate.set()
    assert cluster.actor_named("tally").ask(5, message_id="once") == 5
    assert replies() == ["reply"]
