"""Decodes the dead letters of durable actors."""

from __future__ import annotations

import attrs

from coterie.actors.management.shown_letters import decode_letter
from coterie.actors.messages import DeadLetter
from coterie.proto.shown_arguments import arguments_text
from coterie.state.durable.letters import Fate, Letter
from coterie.state.durable.messages import METHOD, label_in, method_in


def with_call(letter: DeadLetter, headers: dict[str, str], fate: Fate) -> DeadLetter:
    """Add what only the letter of an actor has."""
    arguments = arguments_text(letter.data) if method_in(headers) else None
    return attrs.evolve(letter, method=label_in(headers).removesuffix(METHOD), arguments=arguments, fate=fate.name.lower())


def letter_of_row(row: Letter) -> DeadLetter | None:
    letter = decode_letter(row.number, row.time, row.data, row.headers)
    return letter and with_call(letter, row.headers, Fate.OPEN)
