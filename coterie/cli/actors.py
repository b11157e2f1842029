"""The commands for actors."""

from __future__ import annotations

import base64
import contextlib
import heapq
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from coterie.cli.answers import print_answer
from coterie.cli.choice import Choice, NoNode
from coterie.cli.client import Target
from coterie.cli.cluster import fetch_status, refusal
from coterie.cli.data import MAX_INPUT
from coterie.cli.flags import OUTPUT, examples, flag, target_options
from coterie.cli.maintenance import BUFFER_DIR
from coterie.cli.output import REFUSED, CommandError, Document, NoAnswer, print_note, print_result
from coterie.proto.tagged_json import marked, without_mark
from coterie.transport.escaping import escaped_json

MAX_STATE: Final = 1 << 20  # as in `actors.state.actors.commands`, whose import would slow down every command
NAME: Final = click.argument("name")
KEY: Final = flag("key", "One key of a class with keys.", variable=False, metavar="KEY")
PREFIX: Final = flag("prefix", "Only the keys that begin with this text.", variable=False, default="", metavar="TEXT")
PAGE: Final = 1000  # keys in one request
AVAILABLE: Final = "actors are available"
BYTES: Final = "$bytes"  # the only key in the JSON of a state that is no JSON itself
_WRAPPED: Final = re.compile(rb'\{"\$bytes":"([A-Za-z0-9+/=]*)"\}')
_ESCAPE: Final = re.compile(r"\\\\|\\u([0-9a-f]{4})")


@click.group("actors", invoke_without_command=True, epilog=examples("actors", "", "--output json", "state billing"))
@target_options("3s")
@OUTPUT
def actors(target: Target, output: str | None) -> None:
    """Show the actors of a cluster, and act on them.

    For each actor, shows its host, its waiting messages, the size of its state, the actors that it waits for, and its last error.
    A class with keys has one row.
    """
    found = fetch_status(target.require_http(AVAILABLE)).get("Actors")
    if found is None:
        raise CommandError("the status lacks the actors, because a node is too busy or older than 0.6.0; see `coterie status`", REFUSED)
    print_answer({"Actors": found}, "actors_view", output)


@actors.command("keys", epilog=examples("actors keys", "cart", "cart --stuck", "cart --largest", "cart --prefix eu/ --limit 1000"))
@NAME
@PREFIX
@flag("stuck", "Only the keys that keep failing, hang, wait long for an actor, or have an unreadable state.", variable=False, is_flag=True)
@flag("largest", "The keys with the largest states first. This reads through all keys.", variable=False, is_flag=True)
@flag("after", "Continue after this key.", variable=False, default="", metavar="KEY")
@flag("limit", "Maximum number of keys to show.", variable=False, type=click.IntRange(min=1), default=100, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def list_keys(target: Target, name: str, prefix: str, stuck: bool, largest: bool, after: str, limit: int, output: str | None) -> None:
    """List the keys of a class that have a state, timers or waiting messages."""
    keys: list[Document] = []
    while True:
        most = PAGE if largest else min(PAGE, limit - len(keys))
        page = _get(target, "actor-keys", name, prefix=prefix, stuck=str(stuck), after=after, limit=str(most))
        keys += page["keys"]
        if largest:
            keys = heapq.nlargest(limit, keys, key=lambda key: key["stateBytes"] or 0)
        if (after := page["next"]) is None or (len(keys) >= limit and not largest):
            break
    print_answer({"keys": keys, "next": after}, "keys_view", output)


@actors.command("show", epilog=examples("actors show", "cart --key ada", "billing"))
@NAME
@KEY
@target_options("15s")
@OUTPUT
def show(target: Target, name: str, key: str | None, output: str | None) -> None:
    """Show the timers, asks and steps of a key or a named actor.

    Exit code 1: the key has no state, timers, waiting messages or outcomes.
    """
    answer = _get(target, "actor-key", name, key=key)
    if key is not None and answer["key"] is None and not answer.get("outcomes"):  # a node of 0.7.0 has no such field
        raise CommandError(f"actor {name}: this key has no state, timers or waiting messages; see `coterie actors keys`", REFUSED)
    answer["timers"] = sorted(_timers(target, name, answer), key=lambda timer: (timer["due"], timer["name"]))
    del answer["nextTimer"]
    if answer["key"] is None:
        answer = {field: answer[field] for field in ("timers", "waitsFor", "outcomes", "moreOutcomes") if field in answer}
    print_answer(answer, "key_view", output)


def _timers(target: Target, name: str, answer: Document) -> Iterator[Document]:
    """Yield all timers, given the answer that has the first ones."""
    key = answer["key"]
    yield from answer["timers"]
    while answer["nextTimer"] is not None:
        answer = _get(target, "actor-key", name, key=key, after=answer["nextTimer"])
        yield from answer["timers"]


@actors.command("export", epilog=examples("actors export", "cart > carts.jsonl", "cart --prefix eu/"))
@NAME
@PREFIX
@target_options("15s")
def export(target: Target, name: str, prefix: str) -> None:
    """Print the keys of a class as JSON Lines, with their states and timers.

    The application may run meanwhile, but then the lines are from different moments. They don't have the waiting messages.
    """
    after: str | None = ""
    waiting = lost = 0
    while after is not None:
        page = _get(target, "actor-keys", name, prefix=prefix, after=after, limit=str(PAGE), whole="true")
        waiting += sum(key["waiting"] for key in page["keys"])
        lost += sum("lost" in key for key in page["keys"])
        stored = (key for key in page["keys"] if key["data"] is not None or key["timers"] or "lost" in key)
        click.echo(b"".join(_line(key, _timers(target, name, key)) for key in stored), nl=False)
        after = page["next"]
    if lost:
        print_note(f'damage on a disk has destroyed the states of some keys ({lost:,}); their lines have "lost":true')
    if waiting:
        print_note(f"the export lacks the effects of the waiting messages ({waiting:,}); let the actor handle them, and export again")


def _line(key: Document, timers: Iterator[Document]) -> bytes:
    """Join the parts as text, since decoding a state could round its numbers."""
    state = b"" if key["data"] is None else b',"state":' + state_as_json(base64.b64decode(key["data"]))
    state += b',"lost":true' if "lost" in key else b""
    return b'{"key":%b%b,"timers":[%b]}\n' % (_compact(key["key"]), state, b",".join(map(_exported_timer, timers)))


def _exported_timer(timer: Document) -> bytes:
    fields = {field: timer[field] for field in ("name", "due", "every")}
    if timer["method"]:
        return _compact(fields | {"method": timer["method"], "arguments": timer["arguments"]})
    return b'%b,"message":%b}' % (_compact(fields | {"class": timer["class"]})[:-1], state_as_json(base64.b64decode(timer["data"])))


def _compact(value: object) -> bytes:
    return escaped_json(json.dumps(value, ensure_ascii=False, separators=(",", ":"))).encode()


@actors.command("state", epilog=examples("actors state", "billing", "cart --key ada"))
@NAME
@KEY
@target_options("15s")
def print_state(target: Target, name: str, key: str | None) -> None:
    """Print the stored state of an actor or a key, as JSON. Exit code 1: it has none."""
    answer = _get(target, "actor-state" if key is None else "actor-key", name, key=key)
    if "lost" in answer:
        raise CommandError(f"actor {name}: damage on a disk has destroyed the state; replace or delete this key", REFUSED)
    if answer["data"] is None and key is not None:
        raise CommandError(f"actor {name}: this key has stored no state; see `coterie actors keys`", REFUSED)
    if answer["data"] is None:
        remedy = "only a ClusterActor that has started has one, and a class with keys needs --key"
        raise CommandError(f"actor {name}: it has stored no state; {remedy}", REFUSED)
    click.echo(state_as_json(base64.b64decode(answer["data"])))


def state_as_json(state: bytes) -> bytes:
    """Return JSON in UTF-8 from which `state_from_json` makes the same bytes."""
    with contextlib.suppress(ValueError):
        text = escaped_json(without_mark(state).decode()).encode()
        if state_from_json(text) == ("data", state):
            return text
    return json.dumps({BYTES: base64.b64encode(state).decode()}).encode()


def state_from_json(text: bytes) -> tuple[str, bytes]:
    """Return the field of the request, and the state. Raises ValueError."""
    from coterie.transport.json_text import compact_json

    compact = compact_json(text)
    if wrapped := _WRAPPED.fullmatch(compact):
        return "bytes", base64.b64decode(wrapped[1], validate=True)
    return "data", marked(_ESCAPE.sub(_unescaped, compact.decode()).encode())


def _unescaped(found: re.Match[str]) -> str:
    """Undo the escapes that only the terminal needs."""
    character = chr(int(found[1] or "0", 16))
    is_ours = character >= "\x7f" and not "\ud800" <= character <= "\udfff" and escaped_json(character) == found[0]
    return character if is_ours else found[0]


@actors.command("replace", epilog=examples("actors replace", "billing state.json", "billing -", "cart state.json --key ada"))
@NAME
@click.argument("file", type=click.Path(allow_dash=True))
@KEY
@target_options("15s")
@OUTPUT
def replace_state(target: Target, name: str, file: str, key: str | None, output: str | None) -> None:
    """Replace the state of a key, or of an actor that doesn't run.

    FILE has the JSON, and - is standard input. The JSON may have 1 MiB without the spaces between its parts.
    """
    field, state = _read_state(file)
    fields = {field: base64.b64encode(state).decode()}
    answer = _post(target, "replace-actor", name, **fields) if key is None else _post(target, "replace-key", name, key=key, **fields)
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


@actors.command("delete", epilog=examples("actors delete", "old_billing", "cart --key ada"))
@NAME
@KEY
@target_options("15s", late=True)
@BUFFER_DIR
@OUTPUT
def delete_actor(choice: Choice, name: str, key: str | None, repl_buffer_dir: Path | None, output: str | None) -> None:
    """Delete an actor that no process has, with its states, timers and messages.

    On a single host, this also works while no node runs. The node's next start then begins with an empty cache.

    With --key, it deletes only the state and the timers of that key, while the application runs. Its waiting messages stay.
    """
    if key is not None:
        answer = _post(choice.target(), "delete-key", name, key=key)
        print_result(answer, f"{name}: key deleted" if answer["deleted"] else f"{name}: it has no such key", output)
        return
    try:
        answer = _delete_in_steps(choice.target(), name)
    except (NoNode, NoAnswer) as error:
        if (isinstance(error, NoAnswer) and error.sent) or (directory := choice.local_directory()) is None:
            raise
        answer = _delete_in_files(directory, repl_buffer_dir, name, error)
    print_result(answer, f"{name}: deleted", output)


def _delete_in_steps(target: Target, name: str) -> Document:
    answer = _post(target, "delete-actor", name)
    while answer["left"]:  # a large mailbox, or many keys, take several requests
        answer = _post(target, "delete-actor", name)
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


@actors.command("dismiss", epilog=examples("actors dismiss", "billing"))
@NAME
@target_options("15s")
@OUTPUT
def dismiss(target: Target, name: str, output: str | None) -> None:
    """End the warning about the dead letters of an actor.

    The letters stay in `coterie dead-letters`, and a new one warns again.
    """
    answer = _post(target, "dismiss-letters", name)
    print_result(answer, f"{name}: dead letters dismissed" if answer["dismissed"] else f"{name}: no dead letters to dismiss", output)


def _get(target: Target, route: str, name: str, **fields: str | None) -> Document:
    from urllib.parse import urlencode

    query = {field: value for field, value in {"actor": name, **fields}.items() if value is not None}
    try:
        encoded = urlencode(query)
    except UnicodeEncodeError:
        raise CommandError("a name or a key is not valid UTF-8; check the encoding of the terminal", REFUSED) from None
    answer = target.require_http(AVAILABLE).get(f"/{route}?{encoded}")
    if "error" in answer:
        raise refusal(f"actor {name}", answer)
    return answer


def _post(target: Target, route: str, name: str, **fields: str) -> Document:
    answer = target.require_http(AVAILABLE).post(route, {"actor": name, **fields})
    if "error" in answer:
        raise refusal(f"{route.partition('-')[0]} {name}", answer)
    return answer
