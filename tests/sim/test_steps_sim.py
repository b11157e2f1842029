"""A short run of the `steps` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache

import msgspec
import pytest

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.turn import Turn, TurnPhase
from coterie.state.commands import BreakLock
from coterie.state.durable.asks import Party
from coterie.state.durable.messages import Identity
from coterie.state.durable.replies import decode_journal_page
from coterie.state.tables import pack
from tests.sim.finding import find
from tests.sim.state.key_rules import mailbox_of
from tests.sim.state.step_actors import AsyncPayer
from tests.sim.state.step_bugs import BROKEN
from tests.sim.state.step_hosts import StepProcess
from tests.sim.state.step_world import StepWorld, run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {  # These seeds only shorten the search.
    "step_ignores_its_result": 5,
    "stop_cuts_a_step_off": 2,
    "thread_ignores_its_journal": 9,
    "callee_runs_again_as_a_new_message": 7,
    "repeat_asks_anew": 2,
    "letter_loses_its_outcomes": 3,
    "error_outlasts_the_requeue": 4,
    "refunded_ask_runs_again": 4,
    "replaced_timer_drops_its_call": 13,
    "deploy_changes_an_ask": 4,
    "generated_default_is_not_stored": 15,
    "uuid_depends_on_the_turn": 13,
    "record_keeps_its_journal": 2,
    "failed_callee_keeps_its_journal": 4,
    "copy_is_requeued_again": 6,
    "retry_begins_no_round": 3,
    "half_done_message_uses_up_its_attempts": 17,
}
IN_EVERY_RUN = ("repeat_asks_anew", "replaced_timer_drops_its_call", "failed_callee_keeps_its_journal")
BUGS = [pytest.param(bug, id=bug.__name__, marks=() if bug.__name__ in IN_EVERY_RUN else pytest.mark.ci) for bug in BROKEN]


@cache
def run_once(seed):
    run(seed)


@pytest.mark.campaign
def test_messages_keep_their_work_under_faults():
    for seed in share_of(range(1, 6)):
        run_once(seed)


def pause_while_reading_a_requeue(seed):
    """Let a process read a journal only after its successor has run. Returns what it finds."""
    world = StepWorld(seed, 1, ["deploy"])
    ask = StepProcess.ask
    take_journal = Turn._take_journal
    late_read = LightFuture()
    paused = []
    found = []

    def pause_at_a_requeue(process, message, block=False):
        if paused or getattr(message, "op", "") != "adopted_journal" or not is_requeued(*msgspec.msgpack.decode(message.data)):
            return ask(process, message)
        successor = next((each for each in world.processes() if each is not process), None)
        if successor is None:  # The process would keep its locks, and the pause could outlast the grace of a stop.
            return ask(process, message)
        paused.append(process)
        process.pause(10.0)
        for lock in process.working:
            successor.command(BreakLock(lock.name))
        process.socket.after(0.0, lambda: late_read.set(pack(journal_now(*msgspec.msgpack.decode(message.data)))))
        world.operator.plan(11.0, lambda: None)  # so that the run outlasts the pause
        return late_read

    def is_requeued(actor, key, topic, seq):
        first = mailbox_of(world.truth.state, (actor, key))[:1]
        return any(Identity.of(each).is_kept and Identity.of(each)[:2] == (topic, seq) for each in first)

    def journal_now(actor, key, topic, seq):
        return world.truth.state.actors.journals.page(Party(actor, key), topic, seq, world.wall())

    def observe(turn, identity, read):
        if late_read.done and read.error is None and read.get() is late_read.get():
            found.append((turn.phase, identity.is_kept, decode_journal_page(read.get()).entries))
        take_journal(turn, identity, read)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StepProcess, "ask", pause_at_a_requeue)
        patch.setattr(Turn, "_take_journal", observe)
        world.run()  # any report is a violation
    return found


def test_a_paused_process_does_not_report_a_requeue_that_its_successor_has_run():
    assert any(pause_while_reading_a_requeue(seed) == [(TurnPhase.OPEN, True, None)] for seed in SEEDS_FOR_A_BUG)


def pause_between_two_steps(seed):
    """Pause a process inside its first step, and let another one take over."""
    world = StepWorld(seed, 1, ["deploy"])
    charge = AsyncPayer._acharge
    paused = []

    def pause(process):
        process.pause(10.0)
        world.kernel.after(0.5, lambda: take_over(process))

    def take_over(process):
        for other in [each for each in world.processes() if each is not process][:1]:
            for lock in process.working:
                other.command(BreakLock(lock.name))
        world.operator.plan(11.0, lambda: None)  # so that the run outlasts the pause

    async def pause_and_charge(payer, attempt, payment, key, token):  # Inputs are known by the names of their parameters.
        if not paused and payment.name == "pay 0":
            paused.append(payer)
            world.kernel.after(0.0, lambda: pause(payer._process))
        return await charge(payer, attempt, payment, key, token)

    world._payees_of = lambda message: []
    world._stage = lambda message: [[world._payment(message), world._payment(message)]]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AsyncPayer, "_acharge", pause_and_charge)
        world.run()
    return world


def test_a_process_that_was_paused_between_two_steps_begins_no_further_one():
    seed = find("step_runs_before_its_commit", "fence", pause_between_two_steps, SEEDS_FOR_A_BUG)
    worlds = (pause_between_two_steps(each) for each in (seed, *SEEDS_FOR_A_BUG))  # the bug is the cause
    assert any(attempt.late for world in worlds for payment in world.truth.payments.values() for attempt in payment.runs)


@pytest.mark.parametrize("bug", BUGS)
def test_the_simulator_finds_each_planted_bug(bug):
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    run_once(find(bug.__name__, BROKEN[bug], run, seeds))  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))
