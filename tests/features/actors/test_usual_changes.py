"""Deploys each usual change of a program under load, and rolls it back.

No acknowledged value is lost or changed without a warning that names it.
"""

from __future__ import annotations

import json

import pytest

from coterie import Cluster
from tests.support.processes.scripts import ROOT, start_script
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

PROGRAM = (ROOT / "tests/support/processes/changing_shop.py").read_text()
FIELDS = [f"{verb} {place}" for verb in ("add to", "remove from") for place in ("a state", "an argument", "a reply")]
CHANGES = [*FIELDS, "change a default", "add a method", "add a parameter", "add a member"]
REFUSALS = {"add a method": "'rent'", "add a parameter": "'coupon'", "add a member": ".size"}  # what the old code's error names
SIDE_BY_SIDE = ("deploy", "rollback")
CALLS = 15  # that each process completes in each phase


class Site:
    """The processes of the program, which share one node."""

    def __init__(self, directory, seed):
        self.directory = directory
        self.seed = seed
        self.running = {}

    def start(self, name, change=""):
        with (self.directory / f"{name}.log").open("w") as log:
            self.running[name] = start_script(PROGRAM, name, str(self.seed), change, stderr=log, cwd=self.directory)
        self.announce("starting")

    def stop(self, name):
        self.announce("stopping")
        self.running[name].stdin.close()
        self.running[name].wait(60)
        assert self.running[name].returncode == 0, self.log(name)
        self.running.pop(name).stdout.close()

    def announce(self, phase):
        for name, process in self.running.items():
            print(phase, file=process.stdin, flush=True)
            assert process.stdout.readline().strip() == phase, self.log(name)

    def run(self, phase):
        self.announce(phase)
        eventually(lambda: all(sum(c["began"] == phase and "reply" in c for c in self.calls(name)) >= CALLS for name in self.running))

    def calls(self, name="*"):
        return [json.loads(line) for file in self.directory.glob(f"{name}.calls") for line in file.read_text().split("\n")[:-1]]

    def log(self, name="*"):
        return "".join(file.read_text() for file in self.directory.glob(f"{name}.log"))


@pytest.fixture
def cluster(tmp_path):
    settings = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    settings |= {"node_id": "n1", "bootstrap": True, "data_dir": str(tmp_path / "data"), "request_timeout": 60}
    (tmp_path / "settings.json").write_text(json.dumps(settings))
    with Cluster(**settings) as cluster:
        yield cluster


@pytest.fixture(params=[1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3))])
def site(request, cluster, tmp_path):
    site = Site(tmp_path, request.param)
    yield site
    for process in site.running.values():
        process.kill()
        process.wait()
        process.stdin.close()
        process.stdout.close()


def deploy_and_roll_back(site, change):
    if change == "change a default":  # the stored states are older than the field
        site.start("first", "before the default")
        site.run("first")
        site.stop("first")
    site.start("old")
    site.run("before")
    site.start("new", change)
    site.run("deploy")
    site.stop("old")
    site.run("deployed")
    site.start("restored")
    site.run("rollback")
    site.stop("new")
    site.run("after")
    if change == "add to a state":  # the old code leaves such keys alone, so their timers wait for the new code
        eventually(lambda: "'taxed" in site.log("restored"))
        site.start("mended", change)
    site.announce("idle")


def check(site, call, state):
    (entry,) = [each for each in state["entries"] if each["got"]["id"] == call["sent"]["id"]]
    assert all(call["sent"]["id"] in state[name] for name in entry["lists"])
    assert entry["reply"]["credits"] in (None, state.get("credits"))
    for name, value in call["sent"].items():
        if entry["got"].get(name) != value:
            assert not entry["got"].get(name)
            assert call["way"] == "later" or not had_a_choice(call), call
            dropper = "*" if call["way"] == "later" else entry["by"]  # a timer's value passes two processes
            assert f"Item.{name}" in site.log(dropper), call
    for name, value in entry["reply"].items() if call["reply"] else ():
        assert call["reply"].get(name, value) == value
        assert name in call["reply"] or site.log(call["by"]).count(f"Receipt.{name}") == 1, call


def had_a_choice(call):
    """Return whether a key's call could go to either version, from its start to its end."""
    return call["key"] and call["began"] == call["ended"] and call["began"] in SIDE_BY_SIDE


# The rollback of an added field removes one too, so the quick run leaves out the removals.
@pytest.mark.parametrize("change", [pytest.param(each, marks=pytest.mark.long) if each.startswith("remove") else each for each in CHANGES])
def test_no_acknowledged_value_changes_in_silence(cluster, site, change):
    deploy_and_roll_back(site, change)
    calls = site.calls()
    acknowledged = [call for call in calls if "reply" in call]
    states = {}

    def missing():
        for key in {call["key"] for call in acknowledged}:
            states[key] = cluster.actor_named("shops" if key else "shop", key=key).state()
        entered = {entry["got"]["id"] for state in states.values() for entry in state["entries"]}
        return [call for call in acknowledged if call["sent"]["id"] not in entered]

    # A timer with the new member becomes a dead letter if only old code runs.
    eventually(lambda: all(call["way"] == "later" and call["sent"]["size"] == "large" and ".size" in site.log() for call in missing()))
    letters = missing()
    for name in list(site.running):
        site.stop(name)  # its log is then complete
    for call in acknowledged:
        if call not in letters:
            check(site, call, states[call["key"]])
    for call in calls:
        if "error" in call and call["ended"] != "stopping":
            assert change in REFUSALS and REFUSALS[change] in call["error"] and not had_a_choice(call), call
    if change not in FIELDS:
        assert "Item." not in site.log() and "Receipt." not in site.log()
