"""A short run of the `steps` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache

import msgspec
import pytest

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.turn import Turn, TurnPhase
from coterie.proto.formats import FORMAT_12
from coterie.state.commands import BreakLock, decode
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import decode_journal_page
from coterie.state.tables import pack
from tests.sim.finding import find
from tests.sim.state.step_bugs import BROKEN
from tests.sim.state.step_hosts import StepProcess
from tests.sim.state.step_world import StepWorld, run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {  # these only shorten the search
    "stop_cuts_a_step_off": 32,
    "thread_ignores_its_journal": 6,
    "refunded_ask_runs_again": 7,
    "replaced_timer_drops_its_call": 5,
    "generated_default_is_not_stored": 2,
    "failed_callee_keeps_its_journal": 6,
    "endless_retry_keeps_the_error": 6,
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


def test_a_paused_process_does_not_report_a_requeue_that_its_successor_has_run(monkeypatch):
    world = StepWorld(5, 1, ["deploy"])
    ask = StepProcess.ask
    take_journal = Turn._take_journal
    late_read = LightFuture()
    paused = []
    found = []

    def pause_at_a_requeue(process, message, block=False):
        if paused or getattr(message, "op", "") != "journal_path" or not is_requeued(*msgspec.msgpack.decode(message.data)):
            return ask(process, message)
        paused.append(process)
        process.pause(10.0)
        other = next(each for each in world.processes() if each is not process)
        for lock in process.working:
            other.command(BreakLock(lock.name))
        process.socket.after(0.0, lambda: late_read.set(pack(journal_now(*msgspec.msgpack.decode(message.data)))))
        world.operator.plan(11.0, lambda: None)  # so that the run outlasts the pause
        return late_read

    def is_requeued(actor, key, topic, seq):
        journal = world.truth.state.actors.journals.find(Party(actor, key), topic, seq)
        return journal is not None and journal.round > 0

    def journal_now(actor, key, topic, seq):
        return world.truth.state.actors.journals.page(Party(actor, key), topic, seq, world.wall())

    def observe(turn, identity, read, has_pages):
        if read is late_read:
            found.append((turn.phase, identity.is_kept, decode_journal_page(read.get()).entries))
        take_journal(turn, identity, read, has_pages)

    monkeypatch.setattr(StepProcess, "ask", pause_at_a_requeue)
    monkeypatch.setattr(Turn, "_take_journal", observe)
    world.run()  # any report is a violation
    assert found == [(TurnPhase.OPEN, True, None)]


def pause_between_two_steps(seed):
    """Pause a process once it has sent a step's result, and let another one take over."""
    world = StepWorld(seed, 1, ["deploy"])
    ask = StepProcess.ask
    paused = []

    def has_first_result(message):
        if getattr(message, "op", "") != "batch" or world.truth.state.format < FORMAT_12:
            return False
        command = decode(*msgspec.msgpack.decode(message.data)[0], world.truth.state.format)
        commits = getattr(command, "commits", [command])
        return any(step.name == "pay 0" for commit in commits if getattr(commit, "notes", None) for step, _ in commit.notes.results)

    def pause(process):
        process.pause(10.0)
        world.kernel.after(0.5, lambda: take_over(process))  # once the result is stored

    def take_over(process):
        for other in [each for each in world.processes() if each is not process][:1]:
            for lock in process.working:
                other.command(BreakLock(lock.name))
        world.operator.plan(11.0, lambda: None)  # so that the run outlasts the pause

    def pause_after_a_result(process, message, block=False):
        if not paused and has_first_result(message):
            paused.append(process)
            world.kernel.after(0.0, lambda: pause(process))
        return ask(process, message)

    world._payees_of = lambda message: []
    world._stage = lambda message: [[world._payment(message), world._payment(message)]]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StepProcess, "ask", pause_after_a_result)
        world.run()
    return world


def test_a_process_that_was_paused_between_two_steps_begins_no_further_one():
    seed = find("old_confirmation_counts_as_fresh", "fence", pause_between_two_steps, (33, *SEEDS_FOR_A_BUG))
    world = pause_between_two_steps(seed)  # the bug is the cause
    assert any(attempt.late for payment in world.truth.payments.values() for attempt in payment.runs)


@pytest.mark.parametrize("bug", BUGS)
def test_the_simulator_finds_each_planted_bug(bug):
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    run_once(find(bug.__name__, BROKEN[bug], run, seeds))  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))
