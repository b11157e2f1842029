"""`coterie actors verify` replays the calls in flight with new code."""

from __future__ import annotations

import json

import pytest

from coterie.testing import LocalCluster, wait_for_actors
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci

# Each key says how the new code differs for it.
APP = """
import asyncio, contextlib, pathlib, uuid
from coterie import AsyncClusterActor, Cluster, ClusterActor, Publish, RejectRecord, Rows

IS_NEW = {is_new}
cluster = Cluster(node_id="unused", in_memory=True)


def work(name, token="", size=1):
    with pathlib.Path({effects!r}).open("a") as file:
        print(name, file=file)
    return "x" * size


def decline():
    raise RejectRecord("declined")


@cluster.actor(name="order", each="key")
class Order(ClusterActor[int]):
    notes = Rows[int, str]()

    def prepare(self) -> None:
        self.state = 7
        self.notes.put(1, "noted")

    def place(self) -> None:
        change = self.key if IS_NEW else ""
        if change == "same":
            self.node.tell(Publish("orders", self.key))
            self.node.broadcast("orders", self.key, on_commit=False)
        self.node.step(f"{{self.notes.get(1)}} {{self.state}} {{self.node.uuid('id')}} {{self.node.now()}}", work, "first", size=10_000)
        if change == "reads_map":
            with contextlib.suppress(Exception):
                cluster.map("prices").get("book")
        if change == "patched" and self.node.patched("check"):
            self.node.step("check", work, "check")
        token = {{"new_input": "new", "random_input": uuid.uuid4().hex}}.get(change, "old")
        self.node.step_as(int if change == "result" else str, "card" if change == "renamed" else "charge", work, "charge", token)
        if change == "raises":
            raise KeyError("price")
        if change != "removed":
            self.node.wait_for("approval", bool, timeout="2d")
        if change == "appended":
            self.node.step("survey", work, "survey")


@cluster.actor(name="parcel", each="key")
class Parcel(AsyncClusterActor[None]):
    async def send(self) -> None:
        name = "weigh" if IS_NEW and self.key == "renamed" else "pack"
        await asyncio.gather(self.node.step(name, work, name), self.node.step("label", work, "label"))
        with contextlib.suppress(RejectRecord):
            await self.node.step("insure", decline)
        await self.node.actor_named("order", Order, key="idle").ask(Order.prepare)
        self.node.allow_cancel()
        for city in ("Berlin", "Paris"):
            self.node.show(city, labels={{"code": "new" if IS_NEW else "old"}})
            assert await self.node.wait_for("address", str, timeout=None) == city
        self.node.show("ready", labels={{"code": "new" if IS_NEW else "old"}})
        await asyncio.gather(self.node.sleep("rest", "1d"), self.node.wait_for("pickup", bool, timeout=None))


@cluster.task(name="pay")
def pay(cents: int) -> int:
    return cents


@cluster.actor(name="payout", each="key")
class Payout(ClusterActor[None]):
    def run(self) -> None:
        assert self.node.step("deposit" if IS_NEW and self.key == "renamed" else "pay", pay, 5) == 5
        self.node.step("receipt", pay, 0)
        self.node.sleep("rest", "1d")


@cluster.actor(name="loan", each="key")
class Loan(ClusterActor[None]):
    def grant(self) -> None:
        if self.key == "early":
            self.node.sleep("cool off", "14d")
        wants_number = self.key in (("early", "unfit") if IS_NEW else ("repaired",))
        self.node.wait_for("approval", int if wants_number else str, timeout="30d")
        self.node.sleep("term", "1d")


@cluster.actor(name="till")
class Till(ClusterActor[None]):
    def close(self) -> None:
        self.node.step(str(self.node.uuid("count")), work, "count")
        self.node.sleep("night", "8h")
"""
LOANS = ["early", "fits", "repaired", "second", "unfit"]
PASSING = ["same", "patched", "appended", "new_input"]
STOPPING = {
    "raises": "KeyError",
    "random_input": "keeps changing",
    "removed": "it has ended",
    "renamed": "waits for the step 'card'",
    "result": "UndecodablePayload",
}


class Shop:
    """A cluster with calls of the old code, and a directory with the new code."""

    def __init__(self, cluster, directory) -> None:
        self.cluster = cluster
        self.directory = directory
        self.effects = directory / "effects"
        (directory / "shop.py").write_text(APP.format(is_new=True, effects=str(self.effects)))
        (directory / "eager.py").write_text("from shop import cluster\ncluster.start()\n")
        old: dict = {"__name__": __name__}
        exec(APP.format(is_new=False, effects=str(self.effects)), old)
        for name, cls, each in (("order", "Order", "key"), ("parcel", "Parcel", "key"), ("till", "Till", None)):
            cluster.actor(name=name, each=each)(old[cls])
        for key in [*PASSING, *STOPPING, "reads_map"]:
            cluster.actor_named("order", old["Order"], key=key).tell(old["Order"].prepare)
            cluster.actor_named("order", old["Order"], key=key).tell(old["Order"].place)
        for key in ("same", "renamed"):
            parcel = cluster.actor_named("parcel", old["Parcel"], key=key).using(message_id="send")
            parcel.tell(old["Parcel"].send)
            for city in ("Berlin", "Paris"):
                parcel.signal("address", city, id=city)
        cluster.actor_named("till", old["Till"]).tell(old["Till"].close)
        cluster.task(name="pay")(old["pay"])
        cluster.actor(name="payout", each="key")(old["Payout"])
        for key in ("same", "renamed"):
            cluster.actor_named("payout", old["Payout"], key=key).tell(old["Payout"].run)
        cluster.actor(name="loan", each="key")(old["Loan"])
        self.loans = {key: cluster.actor_named("loan", old["Loan"], key=key).using(message_id="grant") for key in LOANS}
        for loan in self.loans.values():
            loan.tell(old["Loan"].grant)
        wait_for_actors(cluster)

    def verify(self, *words, code):
        done = clusterctl("actors", "verify", *words, "--addr", self.cluster["n1"].ref.addresses()["http"], cwd=self.directory)
        assert done.returncode == code, done.stdout + done.stderr
        return done


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("node"), request_timeout=TIMEOUT, mgmt_addr="127.0.0.1:0") as cluster:
        yield Shop(cluster, tmp_path_factory.mktemp("app"))


def test_it_lists_the_keys_that_would_stop_and_changes_nothing(shop):
    effects = shop.effects.read_text()
    done = shop.verify("order", "shop:cluster", code=1)
    report = json.loads(done.stdout)
    assert [each["key"] for each in report["stopped"]] == list(STOPPING)
    for each in report["stopped"]:
        assert STOPPING[each["key"]] in each["reason"]
    assert report["unchecked"] == [{"key": "reads_map", "method": "place()", "reason": "it uses the cluster outside a step"}]
    assert report["passed"] == len(PASSING)
    assert "code outside steps does run" in done.stderr
    assert shop.effects.read_text() == effects
    assert shop.cluster["n1"].actor_operator("order").paths()["total"] == 0
    assert shop.cluster.delivered("orders") == {"n1": []}


def test_it_replays_the_branches_of_a_coroutine(shop):
    lines = shop.verify("parcel", "shop:cluster", "--output", "table", code=1).stdout.splitlines()
    assert lines[0].startswith("renamed: send() would stop: PathChanged")
    assert lines[1:] == ["parcel: 1 would continue, 1 would stop, 0 not checked"]
    assert shop.cluster["n1"].count_actor_keys("parcel", labels={"code": "old"}) == 2


def test_it_replays_steps_that_are_tasks(shop):
    report = json.loads(shop.verify("payout", "shop:cluster", code=1).stdout)
    assert (report["passed"], [each["key"] for each in report["stopped"]], report["unchecked"]) == (1, ["renamed"], [])


def test_a_named_actor_that_would_continue_gives_the_exit_code_0(shop):
    assert json.loads(shop.verify("till", "shop:cluster", code=0).stdout) == {"passed": 1, "stopped": [], "unchecked": []}


def test_a_call_that_was_not_checked_gives_the_exit_code_2(shop):
    assert len(json.loads(shop.verify("order", "shop:cluster", "--key", "reads_map", code=2).stdout)["unchecked"]) == 1


def test_a_call_with_a_signal_that_its_replay_does_not_reach_is_not_checked(shop):
    shop.loans["repaired"].signal("approval", "yes")
    eventually(lambda: [each.until for each in shop.loans["repaired"].waiting_for()] == [None])  # The old code is stuck on that value.
    shop.cluster["n1"].actor_operator("loan").pause()  # So no worker takes the values.
    for loan in shop.loans.values():
        loan.signal("approval", "yes")
    shop.loans["second"].signal("approval", "no", id="again")
    report = json.loads(shop.verify("loan", "shop:cluster", code=1).stdout)
    reason = "it has a value of the signal 'approval' that its replay has not used"
    assert report["unchecked"] == [{"key": key, "method": "grant()", "reason": reason} for key in ("early", "second")]
    assert (report["passed"], [each["key"] for each in report["stopped"]]) == (2, ["unfit"])


def test_an_application_cannot_become_a_worker_during_its_import(shop):
    assert "lets no cluster object start" in shop.verify("order", "eager:cluster", code=2).stderr
