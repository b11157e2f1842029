"""The `waits` world: keys and named actors that sleep and wait for signals.

It has the runners and the faults of `orders`. Each message follows a plan of sleeps, waits for signals, steps that fail for a while, and
asks to callees that wait too. Coroutines race and gather these. Actors signal and cancel other messages. Two versions of the code run side
by side, with different times. Signals come early, twice, with values that don't fit, while the call is leaving, around the timeout and late.
Some have ids, and so form queues. Calls show their stages, refuse and allow cancels, and have steps that hang or run as tasks.
In every third seed, a call lingers from its second wait on.

`wait_rules` checks that each message ends once, and that no key stays away although it has an outcome or a cancel. A sleep keeps its first
due time. A value counts if the node has stored it, or the unfit one that it replaces, before the timeout. All attempts see the same
values and the same `now`, and no waits or signals remain at the end. Each wait takes the next value of its queue. A cancel is accepted after
`allow_cancel`, and never interrupts a call after `refuse_cancel`. A shown value commits with the next wait, and never goes back. No step
returns the result of a try that has timed out. `wait_tasks` checks that each try of a task is enqueued once, and that no further work
overtakes it. `wait_bugs.py` has the deliberate bugs.

Restores, requeues, wrong clocks, and the limits of signals and of abandoned threads are not covered.
`make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack
from functools import partial
from unittest import mock

from coterie.durable.definition import CallOptions
from coterie.durable.turns import idling, lingering, pauses
from coterie.sdk.calls.core import TaskOptions
from coterie.state.durable.asks import Party
from coterie.state.durable.messages import ticket_of
from coterie.state.durable.repairs import CancelMessage, SignalMessage
from tests.sim.state.actor_world import CLUSTER_FAULTS, NODE_FAULTS, PROCESS_FAULTS
from tests.sim.state.ask_world import AskWorld
from tests.sim.state.blocking import blocking, timed_steps
from tests.sim.state.key_rules import Place
from tests.sim.state.key_world import size_of
from tests.sim.state.node import StateNode
from tests.sim.state.order_actors import TIMEOUT
from tests.sim.state.order_world import BACKOFF, LONGEST_PAUSE, OrderProcess
from tests.sim.state.wait_actors import AsyncWaiter, BlockingWaiter
from tests.sim.state.wait_rules import Act, Case, Kind, Stage, WaitTruth
from tests.sim.state.wait_tasks import ATTEMPT_TIMEOUT, Charge, ChargeWorker
from tests.sim.waiting import signal_for

SECONDS = (0.0, 0.01, 0.03, 0.1, 0.3, 0.6, 1.5)  # The durations of sleeps, and the timeouts of waits for signals.
KINDS = (*[Kind.WAIT_FOR] * 4, *[Kind.SLEEP] * 2, *[Kind.ASK] * 2, *[Kind.TASK] * 3, Kind.STEP, Kind.SIGNAL, Kind.SIGNAL, Kind.CANCEL)
SIGNAL_IDS = ("", "", "", "x", "y", "z")
REMINDER = 0.5  # A wait without a timeout, or with an unfit value, gets a further signal after at most so many seconds.


class WaitProcess(OrderProcess):
    def _add_hosts(self) -> None:
        super()._add_hosts()
        self.worker = ChargeWorker(self)
        self.threads.append(self.worker.thread)
        self.worker.run_tasks(0, [self.world.task_options._replace(ttl=self.kernel.random.choice(self.world.ttls))])

    def _content(self, message: int | str) -> object:
        return message


class WaitWorld(AskWorld):
    """One run. An actor asks only those that follow it in `places`, so there are no circles."""

    fault_seconds = 2.5
    healing_time = 120.0

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes)
        random = self.kernel.random
        names = random.choice(("k", "ka", "ka", "kl"))
        self.classes = {name: (random.choice((AsyncWaiter, AsyncWaiter, BlockingWaiter)),) * 2 for name in names}
        self.options = {name: self._options(name) for name in names}
        self.patterns = {name: "" for name in names if name == "a"}
        self.places = [(name, key) for name in names for key in ([""] if name in self.patterns else "pqr")]
        random.shuffle(self.places)
        self.upgraded = 0.5
        self._rolls_back = False
        self._lingers = seed % 3 == 0  # No plan has enough waits for the real threshold.
        self._roots: list[Case] = []
        self._payers: dict[Charge, Case] = {}
        # The retries of the task must not apply to a step.
        self.task_options = TaskOptions("charge", limit=random.choice((0, 1)), retries=2, interval=random.choice((0, 0, 100_000)))
        self.truth: WaitTruth = WaitTruth(self)
        possible = (*NODE_FAULTS, *PROCESS_FAULTS, *(CLUSTER_FAULTS if nodes > 1 else ()))
        self.chaos.use(faults or ("kill", "deploy", *random.sample(possible, random.choice((1, 3, 6)))))

    def _is_async(self, name: str) -> bool:
        return self.classes[name][0] is AsyncWaiter

    def _options(self, name: str) -> CallOptions:
        has_limit = self._is_async(name) and self.kernel.chance(0.5)
        return CallOptions(backoff=BACKOFF, timeout=TIMEOUT if has_limit else None, unfit="letter" if self.kernel.chance(0.4) else "wait")

    def run(self) -> None:
        with ExitStack() as stack:
            stack.enter_context(blocking())
            stack.enter_context(timed_steps())
            stack.enter_context(mock.patch.object(pauses, "LONGEST_RETRY", LONGEST_PAUSE))
            if self.kernel.chance(0.8):  # Most waits of a run are so short that their calls would otherwise stay.
                stack.enter_context(mock.patch.multiple(idling, SHORT=0.01, STAY=0.2, ASK_PATIENCE=0.05))
            if self._lingers:
                stack.enter_context(mock.patch.multiple(idling, MANY_WAITS=2, NOTICE_PAUSE=0.1, LONGEST_CHECK=0.1))
                stack.enter_context(mock.patch.object(lingering, "MAX_LINGERING", 2))
            super().run()

    def new_process(self, node: StateNode, name: str) -> WaitProcess:
        return WaitProcess(node, name)

    def duration(self) -> float:
        """Return the seconds for a step."""
        return self.kernel.random.choice((0.002, 0.002, 0.002, 0.03, 0.2)) * self.kernel.between(0.8, 1.0)

    # -- plans --------------------------------------------------------------------------------------------------------------------

    def _new_case(self, place: Place, stages: int) -> Case:
        kernel = self.kernel
        case = Case(self.number(), place, failures=kernel.random.choice((0, 0, 0, 1, 2)), shows=kernel.chance(0.6))
        self.truth.cases[case.value] = self.truth.by_ticket[_ticket(case)] = case
        for _ in range(stages):
            count = kernel.random.choice((1, 1, 2, 3)) if self._is_async(place[0]) else 1
            stage = Stage([self._new_act(case, count == 1) for _ in range(count)], kernel.chance(0.6))
            case.plan.append(stage)
            for act in stage.acts:
                while act.kind is Kind.WAIT_FOR and kernel.chance(0.4):  # It waits again after a value, a timeout or a lost race.
                    case.plan.append(Stage([Act(Kind.WAIT_FOR, act.name, kernel.random.choice(SECONDS))]))
            if kernel.chance(0.25):
                case.plan += [Stage([act]) for act in self._new_guards()]
            if kernel.chance(0.6):
                case.plan.append(Stage([self._new_step()]))
        case.undo = [Stage([act]) for act in (self._new_step(), Act(Kind.SLEEP, "undo", 0.1), self._new_step())]
        return case

    def _new_step(self) -> Act:
        choice = self.kernel.random.choice
        step = Act(Kind.STEP, f"step {self.number()}", failures=choice((0, 0, 0, 1, 3)))
        if self.kernel.chance(0.2):
            step.seconds = ATTEMPT_TIMEOUT
            step.hangs = choice((0, 1, 2))
        return step

    def _new_guards(self) -> list[Act]:
        """Return some acts that refuse or allow a cancel, and a sleep after them."""
        random = self.kernel.random
        kinds = random.choices((Kind.STEP, Kind.REFUSE_CANCEL, Kind.ALLOW_CANCEL, Kind.ALLOW_CANCEL), k=random.randint(1, 3))
        guards = [Act(kind, f"guard {self.number()}", declines=True) for kind in kinds]
        return [*guards, Act(Kind.SLEEP, f"sleep {self.number()}", 0.3, invites_cancel=True, accepts_cancel=kinds[-1] is Kind.ALLOW_CANCEL)]

    def _new_charge(self, case: Case, name: str) -> Charge:
        choice = self.kernel.random.choice
        timeout = choice((None, None, ATTEMPT_TIMEOUT))
        troubles = [choice(("raises", "raises", "hangs")) for _ in range(choice((0, 0, 1, 2, 3)))] + ["declines"] * self.kernel.chance(0.15)
        step = self.truth.tasks.charges[name] = Charge(name, choice((None, 2, 3)), choice((None, None, 0.1, 0.5)), timeout, troubles)
        self._payers[step] = case
        return step

    def _new_act(self, case: Case, is_alone: bool) -> Act:
        choice = self.kernel.random.choice
        kind = choice(KINDS)
        name = f"{kind.name.lower()} {self.number()}"
        callees = self.places[self.places.index(case.place) + 1 :]
        targets = [(each, act) for each in self._roots[-3:] for act in each.acts if act.kind is Kind.WAIT_FOR]
        if kind is Kind.STEP:
            return self._new_step()
        if kind is Kind.TASK:
            return Act(kind, name, charge=self._new_charge(case, name))
        if kind is Kind.ASK and callees:
            ask = Act(kind, name, choice((None, None, 0.1, 0.7)), self._new_case(choice(callees), 1))
            ask.other.held_for = ask if is_alone and ask.seconds else None
            return ask
        if kind is Kind.SIGNAL and targets:
            target, act = choice(targets)
            return Act(kind, act.name, other=target, value=self._new_value(), signal_id=choice(SIGNAL_IDS))
        if kind is Kind.CANCEL and self._roots:
            return Act(kind, name, other=choice(self._roots[-3:]))
        if kind is Kind.SLEEP:
            return Act(kind, name, choice(SECONDS))
        return Act(Kind.WAIT_FOR, name, choice((*SECONDS, None, None)))

    def _new_value(self) -> int | str:
        return self.number() if self.kernel.chance(0.7) else f"unfit {self.number()}"

    # -- the outside world --------------------------------------------------------------------------------------------------------

    def _client(self) -> None:
        kernel = self.kernel
        if self.healing:
            return
        kernel.after(kernel.between(0.0, 1.0), self._client)
        if not (self.processes() and self.classes.keys() <= self.truth.state.actors.keys()):
            return
        case = self._new_case(min(self.target(), self.target(), key=self.places.index), kernel.random.choice((1, 2, 3)))
        self._roots.append(case)
        kernel.random.choice(self.processes()).call(case.place, case.value, kernel.chance(0.3))
        for act in case.acts:
            if act.kind is Kind.WAIT_FOR and kernel.chance(0.3):
                kernel.after(kernel.between(0.0, 0.05), partial(self._signal, case, act))
        if kernel.chance(0.2):
            self._cancel_within(case, kernel.random.choice((0.05, 1.0)))

    def _cancel_within(self, case: Case, seconds: float) -> None:
        self.kernel.after(self.kernel.between(0.0, seconds), partial(self._send, CancelMessage(*case.place, _ticket(case))))

    def note_charging(self, step: Charge) -> None:
        """Note that a worker begins a run, which a cancel may then meet."""
        case = self._payers[step]
        case.has_worked = True
        if self.kernel.chance(0.1):
            self._cancel_within(case, 0.02)

    def note_reached(self, case: Case, act: Act) -> None:
        """Plan the signals or the cancel for a wait when the first attempt reaches it."""
        kernel = self.kernel
        if act.has_started:
            return
        act.has_started = True
        if act.invites_cancel and kernel.chance(0.6):
            self._cancel_within(case, 0.2)
        if act.kind is not Kind.WAIT_FOR:
            return
        for _ in range(0 if case.held_for else kernel.random.choice((0, 1, 1, 2, 3))):
            near = kernel.random.choice((0.0, idling.PATIENCE, idling.PATIENCE, act.seconds or 0.0, kernel.between(0.0, 1.0)))
            kernel.after(near + kernel.between(0.0, 0.012), partial(self._signal, case, act))
        kernel.after(REMINDER, partial(self._remind, case, act))

    def _remind(self, case: Case, act: Act) -> None:
        if case.has_ended:
            return
        signals = case.signals[act.name]
        unfit = [each for each in signals if isinstance(each.value, str)]
        has_value = len(unfit) < len(signals)  # A further signal could wake a call that has missed that value.
        if unfit and self.options[case.place[0]].unfit == "wait":
            self._signal(case, act, unfit[0].id)
        elif not has_value and act.seconds is None and (case.held_for is None or case.held_for.is_over):
            self._signal(case, act)
        self.kernel.after(self.kernel.between(0.1, REMINDER), partial(self._remind, case, act))

    def _signal(self, case: Case, act: Act, signal_id: str | None = None) -> None:
        signal_id = self.kernel.random.choice(SIGNAL_IDS) if signal_id is None else signal_id
        command = signal_for(Party(*case.place), _ticket(case), act.name, self._new_value(), signal_id)
        self._send(command)
        if self.kernel.chance(0.2):
            self.kernel.after(self.kernel.between(0.0, 0.3), partial(self._send, command))

    def _send(self, command: CancelMessage | SignalMessage) -> None:
        if processes := self.processes():
            self.kernel.random.choice(processes).command(command)


def _ticket(case: Case) -> bytes:
    name, key = case.place
    return ticket_of(name, str(case.value), key)


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> WaitWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = WaitWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world
