"""The lock that goes to whichever thread runs."""

from __future__ import annotations

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from coterie.actors.runtime.mutex import Mutex
from tests.support.waiting import TIMEOUT


def test_one_thread_holds_it_at_a_time_and_the_actions_keep_their_order():
    mutex = Mutex()
    count = 0
    performed = []

    def perform(number):
        time.sleep(0)
        performed.append(number)

    def add():
        nonlocal count
        for _ in range(100):
            with mutex, mutex:
                number = count
                time.sleep(0)
                count = number + 1
                mutex.after_release(lambda number=number: perform(number))

    with ThreadPoolExecutor(8) as pool:
        for each in [pool.submit(add) for _ in range(8)]:
            each.result(TIMEOUT)
    assert performed == list(range(800))


def test_an_action_follows_the_outermost_release():
    mutex = Mutex()
    events = []
    with ThreadPoolExecutor(1) as pool, mutex:
        with mutex:
            mutex.after_release(lambda: events.append("action"))
        events.append(pool.submit(mutex.try_acquire).result(TIMEOUT))
    mutex.after_release(lambda: events.append("at once"))
    assert events == [False, "action", "at once"]


INTERRUPTED = """
from gevent import monkey
monkey.patch_all()
import gevent
from coterie.actors.runtime.mutex import Mutex

def enter():
    with mutex:
        return "entered"

mutex = Mutex()
with mutex:
    first, second = gevent.spawn(enter), gevent.spawn(enter)
    gevent.idle()
    first.kill(block=False)  # The kill arrives after the release has chosen this greenlet.
print(second.get())
"""


def test_a_waiter_that_is_interrupted_as_it_wakes_passes_its_turn_on():
    ended = subprocess.run([sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (ended.stdout, ended.returncode) == ("entered\n", 0), ended.stderr
