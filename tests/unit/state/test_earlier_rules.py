"""The rules for tasks of formats 5 and 6 still do exactly what they did in version 0.3.0, and their tasks go on in format 7.

`tools/make_rule_digests.py` recorded the digests with that version. Format 7 must likewise do what it did in version 0.4.0.
Never record them again to make this test pass.
"""

import json

import pytest

from coterie.state.codec import encode
from coterie.state.commands import EndProcess
from coterie.state.state import SharedState
from coterie.state.tasks.commands import ENDED, AdvanceTasks, ChangeTasks, EndAttempt, SetTaskPolicy, Work
from tools import make_format_7_digests as format_7
from tools.make_rule_digests import HERE, LARGE, PLACES, SEEDS, Stream

RECORDED = json.loads(HERE.read_text())


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.ci
def test_a_stream_of_commands_gives_the_recorded_results_and_snapshots(seed):
    assert Stream(seed).digests() == RECORDED[seed]


@pytest.mark.parametrize("seed", format_7.SEEDS)
@pytest.mark.ci
def test_a_stream_of_format_7_gives_the_recorded_results_and_snapshots(seed):
    assert format_7.StreamWithStores(seed).digests() == json.loads(format_7.HERE.read_text())[seed]


def apply(state, command):
    state.changes.clear()
    return state.apply(state.index + 1, *encode(command))


def upgraded(seed):
    """Return a stream that has begun format 7 in the middle of its work."""
    stream = Stream(seed)
    for _ in range(250):
        apply(stream.state, stream.draw())
    before = {task.id: (task.state, task.arguments, task.result, task.failures) for task in stream.state.tasks.records.values()}
    apply(stream.state, SetTaskPolicy())
    assert stream.state.format == 7
    for task in stream.state.tasks.records.values():
        state, *rest = before.pop(task.id)
        assert [task.arguments, task.result, task.failures] == rest
        assert task.state == state or (state, task.state) == ("waiting", "running")
    assert not before
    return stream


@pytest.mark.parametrize("seed", SEEDS[len(LARGE) : 18])
def test_after_the_upgrade_a_snapshot_continues_like_the_original_and_every_task_ends(seed):
    stream = upgraded(seed)
    state = stream.state
    for _ in range(6):
        copy = SharedState.restored(state.snapshot())
        for _ in range(30):
            command = stream.draw()
            assert apply(copy, command) == apply(state, command)
        assert list(copy.snapshot()) == list(state.snapshot())

    time = stream.time + 10**7
    for place in PLACES:
        apply(state, EndProcess(*place, time))
    apply(state, ChangeTasks("resume"))
    for _ in range(2):  # the leader's first command may correct a delay
        time += 10**7
        apply(state, AdvanceTasks(time))
    for name in list(state.tasks.queues):
        apply(state, Work(name, "n1", "last", 1, 10.0, time=time, function="app.f"))
    while state.tasks.running:
        task = next(iter(state.tasks.running.values()))
        apply(state, EndAttempt(task.id, task.run.token, "succeeded", time=time))
    assert [task for task in state.tasks.records.values() if task.state not in ENDED] == []
