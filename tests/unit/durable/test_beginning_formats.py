"""A process runs actors only under format 14 or later, and asks for the newest one."""

import pytest

from coterie import NoQuorum, VersionMismatch
from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.durable.running.engine import Engine
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.messages import StateRead, request
from coterie.state.tables import pack


class ScriptedEngine(Engine):
    """Has no thread. Its cluster is in `format`, and all its nodes know `known`."""

    def __init__(self, form, known):
        super().__init__(None, None, None)
        self.format = form
        self.known = known
        self.alarms = []

    def at(self, when, run):
        self.alarms.append(run)

    def ask_node(self, message, then):
        answer = LightFuture()
        if self.format is None:
            answer.fail(NoQuorum("no leader answered"))
        elif isinstance(message, StateRead):
            answer.set(pack(self.format))
        elif (wanted := next(form for form, kind in BEGIN_FORMAT.items() if request(kind(), 1).data == message.data)) > self.known:
            answer.fail(VersionMismatch("upgrade n2"))
        else:
            self.format = wanted
            answer.set(Applied(1, b""))
        then(answer)


@pytest.mark.parametrize(("form", "known"), [(5, 14), (8, 14), (9, 15), (14, 14), (14, 15), (15, 15)])
def test_the_newest_format_that_all_nodes_know_begins(form, known):
    engine = ScriptedEngine(form, known)
    engine.learn_format().get(timeout=0)
    assert (engine.format, engine.has_format_15) == (known, known == 15)


def test_no_actor_runs_while_a_node_prevents_format_14(caplog):
    engine = ScriptedEngine(13, 13)
    for _ in range(2):
        with pytest.raises(VersionMismatch):
            engine.learn_format().get(timeout=0)
    assert caplog.text.count("wait until format 14 has begun: VersionMismatch: upgrade n2") == 1


def test_no_actor_runs_while_the_format_is_unknown():
    with pytest.raises(NoQuorum):
        ScriptedEngine(None, 15).learn_format().get(timeout=0)


def test_the_format_is_watched_until_15_has_begun():
    engine = ScriptedEngine(14, 14)
    engine.learn_format().get(timeout=0)
    for form in (14, None, 15):
        assert not engine.has_format_15
        engine.format = form
        engine.alarms.pop()()
    assert (engine.has_format_15, engine.alarms) == (True, [])
