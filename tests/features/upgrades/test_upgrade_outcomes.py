"""Processes of 0.7.0 and of this version continue each other's calls."""

import json
import shutil
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from coterie import Cluster
from tests.features.upgrades import relay_race
from tests.features.upgrades.relay_race import LEGS, RUNNERS, Ledger, Plain
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import printed_in, running
from tests.support.processes.services import ALONE
from tests.support.releases import checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
WAIT = 30


class Race:
    """Each call waits at a gate until the test registers that actor."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.old = checkout("838e38c6", home / "old")
        self.settings = ALONE | {"raft_addr": free_address(), "data_dir": str(home / "data"), "request_timeout": WAIT}

    @contextmanager
    def process(self, version: str, role: str = "runners"):
        """Run a process, and then kill it. With the role `node`, its node goes too."""
        directory = self.home if role == "node" else Path(tempfile.mkdtemp(dir=self.home))
        program = shutil.copy(relay_race.__file__, directory)
        environment = {"PYTHONPATH": str(self.old)} if version == "old" else {}
        with running(directory, sys.executable, program, role, json.dumps(self.settings), **environment):
            eventually(lambda: "registered all" in printed_in(directory), within=WAIT)
            yield

    @contextmanager
    def node(self, version: str):
        with self.process(version, "node"):
            node = node_of(self.home / "data")
            with Cluster(**self.settings) as self.cluster:
                self.cluster.register(Ledger, name="ledger", each="key")
                yield self.cluster
                assert node_of(self.home / "data") == node  # no process has replaced it by its own version
        eventually(lambda: not node_of(self.home / "data"))

    def runner(self, name: str):
        cls, key = RUNNERS[name]
        return self.cluster.actor_named(name, cls, key=key)

    def open_gate(self, leg: int) -> None:
        self.cluster.register(Ledger, name=f"gate{leg}", each="key")

    def build_gates(self) -> None:
        """Give each gate a mailbox, and leave it without a process."""
        with Cluster(**self.settings) as cluster:
            for leg in range(LEGS + 1):
                cluster.register(Ledger, name=f"gate{leg}", each="key")

    def wait_at(self, leg: int, calls: int = len(RUNNERS)) -> None:
        eventually(lambda: (f"gate{leg}", calls) in [(each.name, each.waiting) for each in self.cluster.status().actors or ()], within=WAIT)

    def run_leg(self, leg: int, version: str) -> None:
        with self.process(version):
            self.open_gate(leg - 1)
            self.wait_at(leg)


def test_calls_repeat_nothing_while_versions_take_turns(tmp_path: Path) -> None:
    race = Race(tmp_path)
    with race.node("old"):
        race.build_gates()
        with race.process("old"):
            for name, (cls, _) in RUNNERS.items():
                race.runner(name).tell(cls.race, name)
            race.wait_at(0)
        race.run_leg(1, "new")
        race.run_leg(2, "old")
    with race.node("new") as cluster:
        race.run_leg(3, "old")
        race.run_leg(4, "new")
        race.run_leg(5, "old")
        with race.process("new"):
            race.open_gate(5)
            for name in RUNNERS:
                assert eventually(race.runner(name).state, within=WAIT) == list(range(1, 2 * LEGS + 1))
                assert cluster.actor_named("ledger", Ledger, key=name).state() == sorted([*range(LEGS)] * 2)
                for leg in range(LEGS):
                    assert cluster.actor_named(f"gate{leg}", Ledger, key=name).state() == [leg]
            assert [each for each in cluster.status().actors if each.waiting or each.problems] == []


def test_a_message_with_steps_waits_for_a_new_process(tmp_path: Path) -> None:
    race = Race(tmp_path)
    names = ["plain", "plain-key"]
    with race.node("new") as cluster:
        race.build_gates()
        with race.process("new"):
            for name in names:
                race.runner(name).tell(Plain.report, name, str(tmp_path / "mails"))
            race.wait_at(LEGS, 2)
        with race.process("old"):
            race.open_gate(LEGS)
            eventually(lambda: sum("stored outcomes" in each for each in cluster.status().warnings) == 2, within=WAIT)
        with race.process("new"):
            assert [eventually(race.runner(name).state, within=WAIT) for name in names] == [[7, 1], [7, 1]]
    assert sorted((tmp_path / "mails").read_text().split()) == names
