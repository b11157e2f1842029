"""Begins the calls of `half_done`, lets them finish, and checks their effects."""

from __future__ import annotations

from coterie import Cluster
from tests.features.upgrades.half_done import ENGINES, FINISHED, SOME_STEPS, STOPPED, Courier, Order, Quote, effects_of, home
from tests.support.waiting import eventually

WAIT = 60


class Call:
    """One message of one engine."""

    def __init__(self, cluster: Cluster, stage: str, engine: str, method: str) -> None:
        cls = Order if hasattr(Order, method) else Quote
        name = engine if cls is Order else f"{engine}-quote"
        self.engine = engine
        self.method = method
        self.function = getattr(cls, method)
        self.key = f"{stage}.{engine}.{method}"
        self.address = cluster.actor_named(name, cls, key=self.key)
        self.operator = cluster.actor_operator(name)

    def show(self) -> dict:
        return self.operator.show(key=self.key)

    def begin(self) -> None:
        self.address.using(message_id="call").tell(self.function)

    def make_half_done(self) -> None:
        if self.method == "cancelled":
            eventually(lambda: self.show().get("waitsFor"), within=WAIT)
            assert self.address.cancel(message_id="call") == "requested"
        if self.method == "letter":
            eventually(lambda: self.operator.letters(key=self.key)["letters"], within=WAIT)
        elif self.method == "approval":
            assert self.address.signal("early", "early", message_id="call") == "stored"
            eventually(lambda: "late" in str(self.operator.waits(key=self.key)), within=WAIT)
        else:
            service = "late pack" if self.method == "patient" else "mail"
            eventually(lambda: f"for {service} is down" in (self.show().get("reason") or ""), f"{self.key} is half done", within=WAIT)

    def let_finish(self) -> None:
        if self.method == "letter":
            assert self.operator.requeue(key=self.key)["requeued"] == 1
        elif self.method == "approval":
            assert self.address.signal("late", "late", message_id="call") == "stored"

    def check_finished(self, effects: list[str]) -> None:
        eventually(self.address.state, f"{self.key} finishes", within=WAIT)
        assert (self.address.state(), effects_of(self.key)) == (1, effects), self.key
        if self.method == "nested":
            assert effects_of(f"{self.key}/callee") == SOME_STEPS, self.key

    def check_stopped(self, effects: list[str]) -> None:
        eventually(lambda: "PathChanged" in (self.show().get("reason") or ""), f"{self.key} stops", within=WAIT)
        assert (self.address.state(), effects_of(self.key)) == (0, effects), self.key


class Stage:
    """Calls of all engines, which may finish at the same time.

    Args:
        methods: Only these are called, if any are given. Otherwise the named actors get a record too.
    """

    def __init__(self, cluster: Cluster, name: str, *methods: str) -> None:
        self.cluster = cluster
        self.name = name
        self.has_record = not methods
        wanted = [(engine, method) for engine in ENGINES for method in FINISHED[engine] | STOPPED[engine]]
        self.calls = [Call(cluster, name, engine, method) for engine, method in wanted if method in methods or not methods]

    def begin(self) -> None:
        for call in self.calls:
            call.begin()
        if self.has_record:
            self.cluster.publish("sales", self.name)
        for call in self.calls:
            call.make_half_done()
        if self.has_record:
            eventually(lambda: self._count_stuck_tills() == len(ENGINES), within=WAIT, longest_pause=0.5)

    def _count_stuck_tills(self) -> int:
        return sum(each.name.endswith("-till") and "for mail is down" in str(each) for each in self.cluster.status().actors)

    def deliver_late_answers(self) -> None:
        """Let the courier answer. On a busy machine, a few asks have timed out before they were sent."""
        self.cluster.actor_operator("courier").resume()
        eventually(lambda: not any(each.waiting for each in self.cluster.status().actors if each.name == "courier"), within=WAIT)
        answered = [call.method for call in self.calls if self.cluster.actor_named("courier", Courier, key=call.key).state()]
        assert answered.count("cancelled") == 2

    def mend(self) -> None:
        (home() / self.name).touch()

    def finish(self) -> None:
        for call in self.calls:
            call.let_finish()
        for call in self.calls:
            if call.method in STOPPED[call.engine]:
                call.check_stopped(STOPPED[call.engine][call.method])
            else:
                call.check_finished(FINISHED[call.engine][call.method])
            assert self.cluster.actor_named("courier", Courier, key=call.key).state() <= 1
        for engine in ENGINES if self.has_record else ():
            eventually(self.cluster.actor_named(f"{engine}-till", Order).state, f"the till of {engine} finishes", within=WAIT)
            assert effects_of(f"{self.name}.{engine}.record") == ["charge", "booked", "mail"]
