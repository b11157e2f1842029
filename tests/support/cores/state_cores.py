"""A node of the shared state whose log, leader and clock the test controls."""

from __future__ import annotations

import threading
import time
from functools import partial

from coterie.actors.raft.messages import Leadership, ReadPoint
from coterie.actors.replication.messages import ReadFrom, Topology
from coterie.actors.runtime import LightFuture, presence
from coterie.node.fitness import Signs, judge
from coterie.proto.command import decode_command, encode_command
from coterie.proto.formats import FORMAT_5, NEWEST_FORMAT
from coterie.state.codec import decode, decode_result
from coterie.state.core import StateCore
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.limits import SetLimits
from coterie.state.messages import StateRead, request
from coterie.state.ports import Ports
from coterie.state.tasks.commands import SetTaskPolicy
from coterie.transport.logs import Log
from tools.earlier_formats import encode_in_earliest_format


def resolved(value=None):
    future = LightFuture()
    future.set(value)
    return future


class Receiver:
    """Keeps the messages of a watch."""

    def __init__(self):
        self.seen = []

    def ask(self, message, block=False):
        self.seen.append(message)
        return resolved()

    def tell(self, message):
        self.seen.append(message)

    def is_alive(self):
        return True


class Driven:
    """A `StateCore` of the node n1. Each call returns when the core has nothing left to do.

    Args:
        form: The format that its log has begun before the first command. 5 is that of a new cluster.

    Attributes:
        commits: Whether its proposals are committed at once. Otherwise they stay in `held`.
        proposed: All commands that it has proposed.
        entries: The whole entries that it has proposed, which are never committed.
        renewals: (time, processes) of the renewals that it has sent.
        ahead: Commands that the leader has, and this node lacks.
        dead: The processes whose death is proven.
    """

    def __init__(self, leader="n2", clock=None, directory=None, limits=None, peer=None, read_index=None, form=NEWEST_FORMAT):
        self.time, self.commits, self.ahead, self.can_store = 100.0, True, 0, True
        self.held, self.proposed, self.renewals, self.dead, self.bulk = [], [], [], set(), []
        self._later, self._lock, self.now = [], threading.RLock(), clock or (lambda: self.time)
        self.may_block = True
        self.wall = time.time
        self.entries = []
        ports = Ports(
            log=Log("coterie.test"),
            now=self.now,
            wall=lambda: self.wall(),  # noqa: PLW0108 - A test may replace it.
            when_done=lambda future, then: future.on_done(lambda: self._later.append(lambda: then(future))),
            in_background=lambda work: self.bulk.append(work) or resolved(work()),
            propose=self._propose,
            propose_entry=self.entries.append,
            read_index=read_index or (lambda leader, timeout: resolved(ReadFrom(self.core.progress.applied + self.ahead, False))),
            confirm=lambda: resolved(ReadPoint(0, False, Leadership(1))),
            renew=self._renew,
            ask_outcomes=lambda question, timeout: peer.ask(StateRead("session", question)) if peer else LightFuture(),
            refusal=lambda: judge(Signs(disk_full="" if self.can_store else "full")).refusal("n1"),
            has_ended=self.dead.__contains__,
            has_begun=partial(presence.has_begun, directory),
            may_block=lambda: self.may_block,
        )
        self.core = StateCore("n1", b"origin-1", 10.0, ports, limits)
        if form > FORMAT_5:
            for command in (SetTaskPolicy(), limits or SetLimits(), BEGIN_FORMAT[form]()):
                self.state.apply(0, *encode_in_earliest_format(command))
        self.ask(Topology(term=1, leader_id=leader, leads=leader == "n1"))

    @property
    def state(self):
        return self.core.state

    def _propose(self, message):
        for records, _, _, reply in message.requests:
            self.proposed += [decode(each.op, data) for each in map(decode_command, records) for data in (each.data, *each.more)]
            if self.commits:
                self._later.append(lambda records=records: self.core.apply(records))
            else:
                self.held.append((records, reply))
        return True

    def _renew(self, leader, processes, timeout):
        self.renewals.append((self.now(), processes))
        return resolved(self.state.revision + self.ahead)

    def settle(self):
        with self._lock:
            while True:
                self.core.flush()
                if self._later:
                    self._later.pop(0)()
                elif self.core.wake_at <= self.now():
                    self.core.wake()
                else:
                    return

    def run(self, seconds):
        until = self.time + seconds
        while self.time < until:
            self.time = min(until, max(self.time, self.core.wake_at))
            self.settle()

    def ask(self, message, block=False):
        with self._lock:
            reply = LightFuture()
            self.core.receive(message, reply)
            self.settle()
            return reply

    def do(self, command):
        """Send a command through this node, and return its result."""
        return decode_result(self.ask(request(command)).get(timeout=0).result)

    def apply(self, *commands):
        """Apply commands that came through other nodes, or through an earlier start of this one."""
        with self._lock:
            self.core.apply([encode_command(*encode_in_earliest_format(command), b"origin-2", 0) for command in commands])
            self.settle()
