"""A function's letter is opened despite elections, and after a rolling upgrade."""

from types import SimpleNamespace

import pytest

from coterie import NoQuorum, VersionMismatch
from coterie.node.delivery.letter_keeper import RETRY_PAUSE, LetterKeeper
from coterie.proto.dead_letter import LETTER_ID
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.proto.packing import pack
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from tests.support.cores.journals import function_letter

LETTER = function_letter(7)
STORED = SimpleNamespace(result=encode_result(Done(1)))
ASKED = "the future of a command"


@pytest.fixture
def node():
    commands, started = [], []

    def state(command):
        commands.append(command.data)
        return ASKED

    copies = {7: [LETTER.data, None, dict(LETTER.headers)]}
    keeper = LetterKeeper("letters", state, started.append, copies.get)
    return SimpleNamespace(keeping=keeper.keep(7, LETTER.data, LETTER.headers), commands=commands, started=started, copies=copies)


def test_the_function_waits_until_its_letter_is_stored(node):
    assert next(node.keeping) == ASKED
    assert node.keeping.throw(NoQuorum("no leader")) == ASKED
    assert node.keeping.send(pack(FORMAT_15)) == RETRY_PAUSE
    assert next(node.keeping) == ASKED
    with pytest.raises(StopIteration):
        node.keeping.send(STORED)
    assert not node.started


def test_the_function_continues_while_a_server_that_is_away_delays_the_upgrade(node):
    next(node.keeping)
    assert node.keeping.throw(NoQuorum("the version of n3 is unknown")) == ASKED
    with pytest.raises(StopIteration):
        node.keeping.send(pack(FORMAT_14))
    assert len(node.started) == 1


def test_during_an_upgrade_the_function_continues_and_its_letter_is_opened_later(node):
    next(node.keeping)
    with pytest.raises(StopIteration):
        node.keeping.throw(VersionMismatch("n2 has 0.11.0"))
    (later,) = node.started
    assert [next(later), next(later), later.throw(VersionMismatch("n2 has 0.11.0")), next(later)] == [RETRY_PAUSE, ASKED] * 2
    with pytest.raises(StopIteration):
        later.send(STORED)
    assert node.commands == node.commands[:1] * 3


def test_a_copy_from_the_previous_release_is_not_opened_later_since_it_may_have_been_requeued(node):
    del node.copies[7][2][LETTER_ID]
    next(node.keeping)
    with pytest.raises(StopIteration):
        node.keeping.throw(VersionMismatch("n2 has 0.11.0"))
    assert list(node.started[0]) == [RETRY_PAUSE]
