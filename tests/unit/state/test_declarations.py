"""Each command has one declaration and one rule, and each format has one row."""

from typing import NamedTuple

import pytest

from coterie.proto.formats import FORMATS, NEWEST_FORMAT, VERSIONS
from coterie.state import commands
from coterie.state.declarations import DECLARED, Effect, declare
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.limits import SetLimits
from coterie.state.messages import format_of
from coterie.state.state import SharedState
from coterie.transport.tokens import Role
from tools.earlier_formats import encode_in_earliest_format


class Forgotten(NamedTuple):
    pass


def test_a_declared_command_needs_a_rule(monkeypatch):
    monkeypatch.setitem(DECLARED, Forgotten, DECLARED[commands.PutKey]._replace(op="forgotten"))
    with pytest.raises(TypeError, match="Forgotten: a command needs both"):
        SharedState()


def test_a_rule_needs_a_declared_command(monkeypatch):
    monkeypatch.delitem(DECLARED, commands.PutKey)
    monkeypatch.delitem(commands.OPS, "put")
    with pytest.raises(TypeError, match="PutKey: a command needs both"):
        SharedState()


@pytest.mark.parametrize(
    ("op", "since", "role", "text"),
    [
        ("put", NEWEST_FORMAT, Role.NODE, "two commands have the name put"),
        ("new", NEWEST_FORMAT + 1, Role.NODE, "use a format with commands"),
        ("new", NEWEST_FORMAT, Role.READ, "use OPERATE or NODE"),
    ],
)
def test_a_wrong_declaration_is_refused(op, since, role, text):
    with pytest.raises(ValueError, match=text):
        declare(op, since=since, role=role, effect=Effect.ADDS)


def test_the_formats_have_no_gap_and_each_later_one_has_its_own_version():
    assert list(FORMATS) == list(range(1, NEWEST_FORMAT + 1))
    assert [VERSIONS[form] for form in range(5, NEWEST_FORMAT + 1)] == list(range(1, NEWEST_FORMAT - 3))


@pytest.mark.parametrize("form", BEGIN_FORMAT)
def test_a_format_that_has_begun_outlasts_a_snapshot(form):
    state = SharedState()
    state.apply(1, *encode_in_earliest_format(SetLimits()))
    op, data = encode_in_earliest_format(BEGIN_FORMAT[form]())
    state.apply(2, op, data)
    assert (op, format_of(data), SharedState.restored(state.snapshot()).format) == (f"begin_format_{form}", form, form)
