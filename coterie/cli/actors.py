"""The commands for actors."""

from __future__ import annotations

import base64
import contextlib
import json
import re
from pathlib import Path
from typing import Final

import click

from coterie.cli.answers import print_answer
from coterie.cli.choice import Choice, NoNode
from coterie.cli.client import Target
from coterie.cli.cluster import fetch_status, refusal
from coterie.cli.data import MAX_INPUT
from coterie.cli.flags import OUTPUT, examples, target_options
from coterie.cli.maintenance import BUFFER_DIR
from coterie.cli.output import REFUSED, CommandError, Document, NoAnswer, print_note, print_result
from coterie.transport.escaping import escaped_json

MAX_STATE: Final = 1 << 20  # as in `actors.state.actors.commands`, whose import would slow down every command
NAME: Final = click.argument("name")
AVAILABLE: Final = "actors are available"
BYTES: Final = "$bytes"  # the only key in the JSON of a state that is no JSON itself
_WRAPPED: Final = re.compile(rb'\{"\$bytes":"([A-Za-z0-9+/=]*)"\}')
_ESCAPE: Final = re.compile(r"\\\\|\\u([0-9a-f]{4})")


@click.group("actors", invoke_without_command=True, epilog=examples("actors", "", "--output json", "state billing"))
@target_options("3s")
@OUTPUT
def actors(target: Target, output: str | None) -> None:
    """Show the actors of a cluster, and act on them.

    For each actor, shows its host, its waiting messages, the size of its state, and its last error.
    """
    found = fetch_status(target.require_http(AVAILABLE)).get("Actors")
    if found is None:
        raise CommandError("the status lacks the actors, because a node is too busy or older than 0.6.0; see `coterie status`", REFUSED)
    print_answer({"Actors": found}, "actors_view", output)


@actors.command("state", epilog=examples("actors state", "billing"))
@NAME
@target_options("15s")
def print_state(target: Target, name: str) -> None:
    """Print the stored state of an actor, as JSON. Exit code 1: it has none."""
    from urllib.parse import quote

    answer = target.require_http(AVAILABLE).get(f"/actor-state?actor={quote(name, errors='replace')}")
    if "error" in answer:
        raise refusal(f"actor {name}", answer)
    if answer["data"] is None:
        raise CommandError(f"actor {name}: it has stored no state; only a ClusterActor that has started has one", REFUSED)
    click.echo(state_as_json(base64.b64decode(answer["data"])))


def state_as_json(state: bytes) -> bytes:
    """Return JSON in UTF-8 from which `state_from_json` makes the same bytes."""
    with contextlib.suppress(ValueError):
        text = escaped_json(state.decode()).encode()
        if state_from_json(text) == ("data", state):
            return text
    return json.dumps({BYTES: base64.b64encode(state).decode()}).encode()


def state_from_json(text: bytes) -> tuple[str, bytes]:
    """Return the field of the request, and the state. Raises ValueError."""
    from coterie.transport.json_text import compact_json

    compact = compact_json(text)
    if wrapped := _WRAPPED.fullmatch(compact):
        return "bytes", base64.b64decode(wrapped[1], validate=True)
    return "data", _ESCAPE.sub(_unescaped, compact.decode()).encode()


def _unescaped(found: re.Match[str]) -> str:
    """Undo the escapes that only the terminal needs."""
    character = chr(int(found[1] or "0", 16))
    is_ours = character >= "\x7f" and not "\ud800" <= character <= "\udfff" and escaped_json(character) == found[0]
    return character if is_ours else found[0]


@actors.command("replace", epilog=examples("actors replace", "billing state.json", "billing -"))
@NAME
@click.argument("file", type=click.Path(allow_dash=True))
@target_options("15s")
@OUTPUT
def replace_state(target: Target, name: str, file: str, output: str | None) -> None:
    """Replace the state of an actor that doesn't run.

    FILE has the JSON, and - is standard input. The JSON may have 1 MiB without the spaces between its parts.
    """
    field, state = _read_state(file)
    answer = _post(target, "replace", name, **{field: base64.b64encode(state).decode()})
    print_result(answer, f"{name}: state replaced", output)


def _read_state(path: str) -> tuple[str, bytes]:
    too_large = f"an actor takes up to {MAX_STATE} bytes; make the state smaller"
    try:
        with click.open_file(path, "rb") as file:
            raw = file.read(MAX_INPUT + 1)
    except OSError as error:
        raise CommandError(f"{path!r} can't be read: {error.strerror}; name a file with JSON, or - for standard input") from None
    if len(raw) > MAX_INPUT:
        raise CommandError(f"the file has more than {MAX_INPUT} bytes, but {too_large}", REFUSED)
    try:
        field, state = state_from_json(raw)
    except ValueError as error:
        raise CommandError(f"the file is not valid JSON: {error}; correct it, and repeat the command") from None
    if len(state) > MAX_STATE:
        raise CommandError(f"the state has {len(state)} bytes, but {too_large}", REFUSED)
    return field, state


@actors.command("delete", epilog=examples("actors delete", "old_billing"))
@NAME
@target_options("15s", late=True)
@BUFFER_DIR
@OUTPUT
def delete_actor(choice: Choice, name: str, repl_buffer_dir: Path | None, output: str | None) -> None:
    """Delete an actor that no process has, with its state and its messages.

    On a single host, this also works while no node runs. The node's next start then begins with an empty cache.
    """
    try:
        answer = _delete_in_steps(choice.target(), name)
    except (NoNode, NoAnswer) as error:
        if (isinstance(error, NoAnswer) and error.sent) or (directory := choice.local_directory()) is None:
            raise
        answer = _delete_in_files(directory, repl_buffer_dir, name, error)
    print_result(answer, f"{name}: deleted", output)


def _delete_in_steps(target: Target, name: str) -> Document:
    answer = _post(target, "delete", name)
    while answer["left"]:  # a large mailbox takes several requests
        answer = _post(target, "delete", name)
    return answer


def _delete_in_files(directory: Path, buffer_path: Path | None, name: str, no_node: CommandError) -> Document:
    from coterie.actors.errors import CoterieError
    from coterie.actors.maintenance import delete_actor
    from coterie.proto.errors import WireError

    try:
        delete_actor.delete_actor(directory, buffer_path, name)
    except (CoterieError, WireError, OSError) as error:
        raise CommandError(f"delete {name}: no node has answered ({no_node.message.partition(';')[0]}), and {error}", REFUSED) from None
    print_note(f"no node runs, so the actor was deleted in the files of {directory}")
    return {"deleted": True, "left": 0}


def _post(target: Target, action: str, name: str, **fields: str) -> Document:
    answer = target.require_http(AVAILABLE).post(f"{action}-actor", {"actor": name, **fields})
    if "error" in answer:
        raise refusal(f"{action} {name}", answer)
    return answer
