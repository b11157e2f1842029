"""The commands for actors."""

from __future__ import annotations

import base64
import contextlib
import heapq
import itertools
import json
import shlex
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coterie.cli import key_files
from coterie.cli.actor_requests import AVAILABLE, get_actor, post_actor
from coterie.cli.answers import print_answer
from coterie.cli.choice import Choice, NoNode
from coterie.cli.client import Target
from coterie.cli.cluster import fetch_figures, old_voter
from coterie.cli.data import MAX_INPUT
from coterie.cli.flags import OUTPUT, examples, flag, target_options
from coterie.cli.maintenance import BUFFER_DIR
from coterie.cli.output import REFUSED, CommandError, Document, NoAnswer, as_table, print_bytes, print_note, print_result
from coterie.cli.progress import Progress
from coterie.cli.status_request import fetch_status
from coterie.transport.escaping import as_argument
from coterie.transport.state_json import state_as_json, state_from_json

if TYPE_CHECKING:  # the commands import it themselves, since it would slow down all others
    from coterie.node.operations.actor_calls import Call, Calls


MAX_STATE: Final = 1 << 20  # as in `actors.state.actors.commands`, whose import would slow down every command
NAME: Final = click.argument("name")
KEY: Final = flag("key", "One key of a class with keys.", variable=False, metavar="KEY")
METHOD: Final = flag("method", "Only the letters that call this method, or whose message has this class.", variable=False, metavar="NAME")
PREFIX: Final = flag("prefix", "Only the keys that begin with this text.", variable=False, default="", metavar="TEXT")
PAGE: Final = 1000  # keys in one request


@click.group("actors", invoke_without_command=True, epilog=examples("actors", "", "--output json", "state billing"))
@target_options("3s")
@OUTPUT
def actors(target: Target, output: str | None) -> None:
    """Show the actors of a cluster, and act on them.

    For each actor, shows its host, its waiting messages, the size of its state, the actors that it waits for, and its last error.
    A class with keys has one row.
    """
    found = fetch_figures(target.require_http(AVAILABLE)).get("Actors")
    if found is None:
        raise CommandError("the status lacks the actors, because a node is too busy; see `coterie status`", REFUSED)
    print_answer({"Actors": found}, "actors_view", output)


def _read_labels(given: tuple[str, ...]) -> dict[str, str]:
    labels: dict[str, str] = {}
    for each in given:
        name, separator, value = each.partition("=")
        if not separator or name in labels:
            raise click.UsageError("--label needs a name and a value, as in --label status=paid; give each name once")
        labels[name] = value
    return labels


@actors.command(
    "keys",
    epilog=examples("actors keys", "cart", "cart --stuck", "cart --largest", "cart --prefix eu/ --limit 1000", "cart --label status=paid"),
)
@NAME
@PREFIX
@flag("label", "Only the keys that show this label. Repeat it for further labels.", variable=False, multiple=True, metavar="NAME=VALUE")
@flag("count", "Print only the number of all such keys.", variable=False, is_flag=True)
@flag("stuck", "Only the keys that keep failing, hang, wait long for an actor, or have an unreadable state.", variable=False, is_flag=True)
@flag("largest", "The keys with the largest states first. This reads through all keys.", variable=False, is_flag=True)
@flag("largest-rows", "Likewise, the keys with the most bytes in rows first.", variable=False, is_flag=True)
@flag("after", "Continue after this key.", variable=False, default="", metavar="KEY")
@flag("limit", "Maximum number of keys to show.", variable=False, type=click.IntRange(min=1), default=100, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def list_keys(
    target: Target,
    name: str,
    prefix: str,
    label: tuple[str, ...],
    count: bool,
    stuck: bool,
    largest: bool,
    largest_rows: bool,
    after: str,
    limit: int,
    output: str | None,
) -> None:
    """List the keys of a class that have stored data or waiting messages."""
    if largest and largest_rows:
        raise click.UsageError("--largest and --largest-rows are two orders; give only one")
    order = "stateBytes" if largest else "rowBytes" if largest_rows else ""
    labels = _read_labels(label)
    search = {"labels": json.dumps(labels)} if labels else {}
    keys: list[Document] = []
    seen = 0
    with Progress() as tell:
        while True:
            most = PAGE if order or count else min(PAGE, limit - len(keys))
            page = get_actor(target, "actor-keys", name, prefix=prefix, stuck=str(stuck), after=after, limit=str(most), **search)
            if any(not labels.items() <= key.get("labels", {}).items() for key in page["keys"]):
                raise CommandError("this node ignores labels, because it has version 0.11.0; upgrade it", REFUSED)
            keys += [] if count else page["keys"]
            seen += len(page["keys"])
            tell("keys read", seen)
            if order:
                keys = heapq.nlargest(limit, keys, key=lambda key: key.get(order) or 0)
            if (after := page["next"]) is None or (len(keys) >= limit and not order):
                break
    if count:
        print_answer({"count": seen}, "key_count_view", output)
    else:
        print_answer({"keys": keys, "next": after}, "keys_view", output)


@actors.command("show", epilog=examples("actors show", "cart --key ada", "billing"))
@NAME
@KEY
@target_options("15s")
@OUTPUT
def show(target: Target, name: str, key: str | None, output: str | None) -> None:
    """Show the messages, process, timers, rows, steps and waits of a key or an actor.

    Exit code 1: the key has no state, timers, waiting messages or outcomes.
    """
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.show(key))
    if key is not None and answer["key"] is None and not answer.get("outcomes"):
        raise CommandError(f"actor {name}: this key has no state, timers or waiting messages; see `coterie actors keys`", REFUSED)
    if answer["key"] is None:
        del answer["key"]
    print_answer(answer if as_table(output) else actor_calls.with_state(answer), "key_view", output)


@actors.command("rows", epilog=examples("actors rows", "account entries --key ada", "account entries --key ada --after 100"))
@NAME
@click.argument("rows")
@flag("key", "The key that has the rows.", variable=False, required=True, metavar="KEY")
@flag("after", "Only the rows with a higher id.", variable=False, metavar="ID")
@flag("before", "Only the rows with a lower id.", variable=False, metavar="ID")
@flag("reverse", "The highest id first.", variable=False, is_flag=True)
@flag("limit", "Maximum number of rows to show.", variable=False, type=click.IntRange(1, PAGE), default=100, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def list_rows(
    target: Target, name: str, rows: str, key: str, after: str | None, before: str | None, reverse: bool, limit: int, output: str | None
) -> None:
    """List a page of the rows of a key.

    ROWS is their name, which `show` lists. Exit code 1: the key has no rows with that name.
    """
    from coterie.node.operations import actor_calls

    page = _run(target, name, actor_calls.rows(rows, key, after, before, limit, reverse))
    if page["edition"] is None:
        raise CommandError(f"actor {name}: this key has no rows {rows!r}; `coterie actors show` lists their names", REFUSED)
    print_answer(page if as_table(output) else actor_calls.with_values(page), "rows_view", output)
    if page["next"] is not None:
        print_note(_further_rows(page["next"], "before" if reverse else "after"))


def _further_rows(last: str, option: str) -> str:
    """Say how to list the rows that follow the id `last`."""
    if "\0" in last:
        return f"no argument can hold the NUL in the last id; for further rows, raise --limit, or call ActorOperator.rows with {option}={last!r}"
    bound = as_argument(last).removeprefix("-- ")  # The value of an option may begin with a dash.
    return f"for further rows, give --{option} {bound}"


@actors.command("trim", epilog=examples("actors trim", "account entries --key ada --before 1000"))
@NAME
@click.argument("rows")
@flag("key", "The key that has the rows.", variable=False, required=True, metavar="KEY")
@flag("after", "Only the rows with a higher id.", variable=False, metavar="ID")
@flag("before", "Only the rows with a lower id.", variable=False, metavar="ID")
@target_options("15s")
@OUTPUT
def trim_rows(target: Target, name: str, rows: str, key: str, after: str | None, before: str | None, output: str | None) -> None:
    """Delete a range of the rows of a key, even on a full disk.

    Give --after, --before or both. `rows` lists the same range. The state stays, and a running call of the key begins again.
    """
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.trim(rows, key, after, before), "steps of the deletion")
    print_result(answer, f"{name}: {answer['deleted']:,} deleted", output)


@actors.command("history", epilog=examples("actors history", "cart --key ada", "cart --suspect", "cart --outcome failed --since 2h"))
@NAME
@KEY
@flag("record", "Show the record with this id, with its attempts and steps.", variable=False, metavar="ID")
@flag("message-id", "Only the messages that were sent with this id.", variable=False, metavar="ID")
@flag("method", "Only the calls of this method, or the messages of this class.", variable=False, metavar="NAME")
@flag("outcome", "Only this outcome, such as succeeded, failed or letter.", variable=False, metavar="NAME")
@flag("suspect", "Only the messages that may have repeated an effect, or are half done.", variable=False, is_flag=True)
@flag("warned", "Only the suspect messages about which the status has warned.", variable=False, is_flag=True)
@flag("had-error", "Only the messages with a failed or lost attempt, step or ask.", variable=False, is_flag=True)
@flag("changed", "Only the messages that have changed the state or rows, or may have.", variable=False, is_flag=True)
@flag("min-duration", "Only the messages whose attempts took at least this long, such as 2s.", variable=False, metavar="TIME")
@flag("contains", "Only the records with this text in their key, values, errors or findings.", variable=False, metavar="TEXT")
@flag("since", "Only the records from this time on, such as 2h or 2026-03-01T12:00Z.", variable=False, metavar="TIME")
@flag("until", "Only the records before this time.", variable=False, metavar="TIME")
@flag("oldest-first", "The oldest record first.", variable=False, is_flag=True)
@flag("after", "Continue after the record with this id.", variable=False, metavar="ID")
@flag("limit", "Maximum number of records.", variable=False, type=click.IntRange(min=1), default=100, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def history(target: Target, name: str, after: str | None, limit: int, output: str | None, **filters: object) -> None:
    """List the finished messages of an actor or a class, the latest first.

    A class without the option `history` records only the messages that may have repeated an effect.
    """
    from coterie.node.operations import actor_calls

    page = _run(target, name, actor_calls.history(limit, after, **filters), "pages read")
    print_answer(page, "record_view" if filters["record"] and page["records"] else "history_view", output)
    if cut := page["cutValues"]:
        kept = "a history keeps 1,024 bytes of a value, and 500 characters of an error"
        print_note(f"{cut:,} of the searched values {'was' if cut == 1 else 'were'} cut, so the text may be in the rest; {kept}")
    if page["next"] is not None:
        print_note(f"for further records, give --after {page['next']}")


actors.add_command(key_files.export_keys)
actors.add_command(key_files.import_keys)


@actors.command("state", epilog=examples("actors state", "billing", "cart --key ada"))
@NAME
@KEY
@flag(
    "show-revision", "Also print the revision of this state on standard error, for `replace --if-revision`.", variable=False, is_flag=True
)
@target_options("15s")
def print_state(target: Target, name: str, key: str | None, show_revision: bool) -> None:
    """Print the stored state of an actor or a key, as JSON. Exit code 1: it has none."""
    answer = get_actor(target, "actor-state" if key is None and not show_revision else "actor-key", name, key=key)
    if "lost" in answer:
        raise CommandError(f"actor {name}: damage on a disk has destroyed the state; replace or delete this key", REFUSED)
    if answer["data"] is None and key is not None:
        raise CommandError(f"actor {name}: this key has stored no state; see `coterie actors keys`", REFUSED)
    if answer["data"] is None:
        remedy = "only a ClusterActor that has started has one, and a class with keys needs --key"
        raise CommandError(f"actor {name}: it has stored no state; {remedy}", REFUSED)
    if show_revision:
        print_note(f"revision {answer['revision']}")
    print_bytes(state_as_json(base64.b64decode(answer["data"])) + b"\n")


@actors.command("replace", epilog=examples("actors replace", "billing state.json", "billing -", "cart state.json --key ada"))
@NAME
@click.argument("file", type=click.Path(allow_dash=True))
@KEY
@flag(
    "if-revision",
    "Only if the state still has this revision, from `show` or `state --show-revision`.",
    variable=False,
    type=int,
    metavar="N",
)
@target_options("15s")
@OUTPUT
def replace_state(target: Target, name: str, file: str, key: str | None, if_revision: int | None, output: str | None) -> None:
    """Replace the state of a key or a named actor.

    A named actor that runs needs --if-revision, or a pause.

    FILE has the JSON, and - is standard input. The JSON may have 1 MiB without the spaces between its parts.
    """
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.replace(key, *_read_state(file), if_revision))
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


def _note_archived_key(archive: Document) -> None:
    """Say how long the archive keeps an erased key."""
    url, lineages = shlex.quote(archive["url"]), archive["otherLineages"]
    days = archive["keepSeconds"] / 86400
    print_note(f"the archive keeps the key for {days:.3g} day{'' if days == 1 else 's'} (archive_keep), plus up to a day")
    if lineages is None:
        print_note(f"other lineages keep it until you delete them; `coterie archive list {url}` shows whether there are any")
    elif lineages:
        print_note(f"other lineages keep it until you delete them with `coterie archive delete {url} LINEAGE`: {', '.join(lineages)}")


@actors.command("delete", epilog=examples("actors delete", "old_billing", "cart --key ada"))
@NAME
@KEY
@flag("erase", "With --key: also remove its letters, its replies, and errors that quote it.", variable=False, is_flag=True)
@flag("yes", "Don't ask before deleting a class with keys.", variable=False, is_flag=True)
@target_options("15s", late=True)
@BUFFER_DIR
@OUTPUT
def delete_actor(
    choice: Choice, name: str, key: str | None, erase: bool, yes: bool, repl_buffer_dir: Path | None, output: str | None
) -> None:
    """Delete an actor that no process has, with its states, timers and messages.

    On a single host, this also works while no node runs. The node's next start then begins with an empty cache.

    With --key, it deletes only the state, the timers and the rows of that key, while the application runs.
    A half-done message ends as with `skip`, and other waiting messages stay.
    """
    from coterie.node.operations import actor_calls

    if key is not None or erase:
        answer = _run(choice.target(), name, actor_calls.delete(key, erase), "steps of the erasure")
        outcome = "key erased" if erase else "key deleted" if answer["deleted"] else "it has no such key"
        if answer.get("skipped"):
            outcome += f", and its half-done message ({answer['method'] or 'on_receive'}) has ended"
        steps = _steps_in(answer)
        print_result(answer, f"{name}: {outcome}" + (f"; {steps}" if steps else ""), output)
        if answer.get("skipped"):
            print_note("the effects of its steps stay, and the next step may have run too, so check them")
        if answer.get("waiting"):
            print_note(f"its waiting messages stay ({answer['waiting']:,}); let them run or skip them, and erase the key again")
        if remaining := answer.get("remaining"):
            counts = ", ".join(f"{kind}: {count:,}" for kind, count in remaining.items())
            print_note(f"other actors still need data of the key ({counts}); erase it again when those have ended")
        if archive := answer.get("archive"):
            _note_archived_key(archive)
        return
    asks = not yes and sys.stdin is not None and sys.stdin.isatty()
    try:
        target = choice.target()
        if asks:
            _confirm_deletion(name, fetch_status(target.require_http(AVAILABLE)).get("Actors"))
        answer = _run(target, name, actor_calls.delete(None, erase=False), "steps of the deletion")
    except (NoNode, NoAnswer) as error:
        if (isinstance(error, NoAnswer) and error.sent) or (directory := choice.local_directory()) is None:
            raise
        if asks:
            _confirm_deletion(name, None)
        answer = _delete_in_files(directory, repl_buffer_dir, name, error)
    print_result(answer, f"{name}: deleted", output)


def _confirm_deletion(name: str, rows: list[Document] | None) -> None:
    """Ask, unless the rows of the status show that this is no class with keys."""
    count = next((row.get("Keys") for row in rows or () if row["Name"] == name), None)
    if rows is not None and count is None:
        return
    keys = "all its keys" if count is None else f"all its keys ({count:,})"
    if not click.confirm(f"Delete {name!r} and {keys}, with their states, timers and messages?", err=True):
        raise CommandError("nothing was deleted; to delete one key, give --key", REFUSED)


def _delete_in_files(directory: Path, buffer_path: Path | None, name: str, no_node: CommandError) -> Document:
    from coterie.actors.errors import CoterieError
    from coterie.node.maintenance import delete_actor
    from coterie.proto.errors import WireError

    try:
        with Progress() as tell:
            tell("deleting")
            delete_actor.delete_actor(directory, buffer_path, name)
    except (CoterieError, WireError, OSError) as error:
        raise CommandError(f"delete {name}: no node has answered ({no_node.message.partition(';')[0]}), and {error}", REFUSED) from None
    print_note(f"no node runs, so the actor was deleted in the files of {directory}")
    return {"deleted": True, "left": 0}


@actors.command("letters", epilog=examples("actors letters", "cart", "cart --key ada --method pay"))
@NAME
@KEY
@METHOD
@flag(
    "limit", "Maximum number of letters to show.", variable=False, type=click.IntRange(min=1), default=100, show_default=True, metavar="N"
)
@target_options("15s")
@OUTPUT
def letters(target: Target, name: str, key: str | None, method: str | None, limit: int, output: str | None) -> None:
    """List the open dead letters of an actor or a topic function, oldest first."""
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.letters(key, method, 0, limit), "pages read")
    print_answer(answer, "open_letters_view", output)
    _note_unkept(name, answer)


@actors.command("requeue", epilog=examples("actors requeue", "cart", "cart --method pay"))
@NAME
@KEY
@METHOD
@flag("afresh", "Forget their outcomes, so that their asks and steps run again.", variable=False, is_flag=True)
@target_options("15s")
@OUTPUT
def requeue(target: Target, name: str, key: str | None, method: str | None, afresh: bool, output: str | None) -> None:
    """Requeue the open dead letters of an actor or a topic function, oldest first.

    You can interrupt and repeat this, since no letter is requeued twice. Exit code 1: some letters stay open.
    """
    from coterie.node.operations import actor_calls

    with _progress("letters") as update:
        answer = _run(target, name, actor_calls.requeue(key, method, afresh, update))
    print_result(answer, f"{name}: {answer['requeued']:,} requeued", output)
    if answer["outdated"]:
        print_note(f"{answer['outdated']:,} closed as outdated, because their timers were since replaced, cancelled or deleted")
    _note_unkept(name, answer)
    if answer["refused"]:
        raise CommandError(f"requeue {name}: {answer['refused']:,} refused and still open. The first: {answer['notice']}", REFUSED)


@actors.command("dismiss", epilog=examples("actors dismiss", "billing", "cart --key ada"))
@NAME
@KEY
@METHOD
@target_options("15s")
@OUTPUT
def dismiss(target: Target, name: str, key: str | None, method: str | None, output: str | None) -> None:
    """Close the open letters of an actor or a topic function, and their warning.

    They stay in `coterie dead-letters` until retention removes them. You can interrupt and repeat this.
    """
    from coterie.node.operations import actor_calls

    with _progress("letters") as update:
        answer = _run(target, name, actor_calls.dismiss(key, method, update))
    count = answer.pop("count")
    outcome = "dead letters dismissed" if answer["dismissed"] else "no dead letters to dismiss"
    print_result(answer, f"{name}: {outcome}" + (f" ({count:,})" if count else ""), output)


@actors.command("retry", epilog=examples("actors retry", "cart", "cart --key ada"))
@NAME
@KEY
@target_options("15s")
@OUTPUT
def retry(target: Target, name: str, key: str | None, output: str | None) -> None:
    """Retry failed messages now, instead of after their pauses."""
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.retry(key), "steps of the retry")
    print_result(answer, f"{name}: {answer['retried']:,} retried", output)


@actors.command("skip", epilog=examples("actors skip", "billing", "cart --key ada", "cart --key ada --message 7-120"))
@NAME
@KEY
@flag("message", "Only if the first message has this id, from `show`.", variable=False, metavar="ID")
@flag("yes", "Don't ask before skipping a half-done message.", variable=False, is_flag=True)
@target_options("15s")
@OUTPUT
def skip(target: Target, name: str, key: str | None, message: str | None, yes: bool, output: str | None) -> None:
    """Set the first message aside as a dead letter, even while it runs.

    Its finished steps keep their effects, so prefer to correct the cause and `retry`. An ask fails its caller, and leaves no letter.
    To end a loop between two keys, pause the class, skip, and resume it. Exit code 1: nothing was skipped.
    """
    from coterie.node.operations import actor_calls

    if not yes and sys.stdin is not None and sys.stdin.isatty():
        message = _confirm_skip(name, get_actor(target, "actor-key", name, key=key), message)
    try:
        answer = _run(target, name, actor_calls.skip(key, message))
    except CommandError as error:
        if error.code != REFUSED and message is None:
            print_note("look at `coterie actors show` before you repeat this, since each skip takes another message")
        elif error.code != REFUSED:
            print_note(f"you can repeat this with --message {message}, which skips no other message")
        raise
    if answer["skipped"] is None:
        raise CommandError(f"skip {name}: no message waits; for a loop between two keys, pause the class, skip, and resume it", REFUSED)
    method = answer["method"] or "the first message"
    outcomes = {
        "letter": f"{method} is set aside as a dead letter",
        "ask": f"{method} is skipped, and its caller gets an error",
        "planned": "its next turn sets the first message aside; see `coterie actors letters`",
    }
    steps = _steps_in(answer)
    print_result(answer, f"{name}: {outcomes[answer['skipped']]}" + (f"; {steps}" if steps else ""), output)
    if steps:
        rest = "nothing will finish this call" if answer["skipped"] == "ask" else "a requeue uses their old results with a newer state"
        print_note(f"the effects of its steps stay, and {rest}; the next step may have run too, so check both it and the state")
    elif "finishedSteps" in answer:
        print_note("its finished steps are unknown; `coterie actors show` lists those that letters keep")


def _confirm_skip(name: str, shown: Document, message: str | None) -> str | None:
    """Ask if the first message is half done. Returns the id that the skip must name."""
    first = shown["messages"][0] if shown.get("messages") and shown["skipsById"] else None
    if message is not None and first is None:
        return message  # the node refuses it, and says why
    if first is not None and message not in (None, first["id"]):  # it could become the first one, and go without a question
        raise CommandError(f"nothing was skipped: the first message is {first['id']}, not {message!r}; see `coterie actors show`", REFUSED)
    if shown.get("finishedSteps", ()) is None:  # any waiting message may be the first
        stored = [each for each in shown.get("outcomes", ()) if each["keptBy"] == "message" and each["condition"] == "stored"]
        shown = shown | {"finishedSteps": [each["name"] or "an ask" for each in stored]}
    if shown.get("finishedSteps") or (shown.get("unfinishedSteps") and shown["running"]):
        if first is None:
            cause = "with topics, a skip may take another message"
            remedy = "correct the cause and run `coterie actors retry`, or give --yes"
            raise CommandError(
                f"nothing was skipped: {name!r} has a half-done message ({_steps_in(shown)}). But {cause}; {remedy}", REFUSED
            )
        print_note(f"the message {first['id']} ({first['method'] or 'on_receive'}) of {name!r} is half done; {_steps_in(shown)}")
        if not click.confirm("The effects of its steps stay. Skip it?", err=True):
            raise CommandError("nothing was skipped; to finish the message, correct the cause and run `coterie actors retry`", REFUSED)
    return None if first is None else first["id"]


def _steps_in(answer: Document) -> str:
    """Describe the steps and asks that an answer of `show` or `skip` names."""
    kinds = {"finishedSteps": "finished steps", "unfinishedSteps": "unfinished steps, which may still have an effect"}
    parts = [f"{words}: {', '.join(map(repr, answer[field]))}" for field, words in kinds.items() if answer.get(field)]
    return "; ".join(parts) + (f"; and {answer['unlistedSteps']:,} more" if answer.get("unlistedSteps") else "")


@actors.command("cancel", epilog=examples("actors cancel", "cart --key ada --message-id order-7", "billing --message 7-120"))
@NAME
@KEY
@flag("message-id", "The message_id with which it was sent.", variable=False, metavar="TEXT")
@flag("message", "Or else its id from `show`.", variable=False, metavar="ID")
@target_options("15s")
@OUTPUT
def cancel(target: Target, name: str, key: str | None, message_id: str | None, message: str | None, output: str | None) -> None:
    """Cancel a message of an actor.

    One that has begun nothing is removed. Any other gets CallCancelled, so that its method can undo its work. A repeat is safe.
    Exit code 1: it is too late, or the message is unknown.
    """
    from coterie.node.operations import actor_calls

    if (message_id is None) == (message is None):
        raise click.UsageError("name the message once; give either --message-id, or --message with an id from `coterie actors show`")
    answer = _run(target, name, actor_calls.call("cancel-message", key=key, messageId=message_id, message=message))
    outcomes = {
        "removed": "the message is removed, and had begun nothing",
        "requested": "the cancel is requested; the message has begun, so its next wait without an outcome raises CallCancelled",
        "too_late": "it is too late, since the message has ended, has a stored failure, or refuses cancels",
        "unknown": "the message is unknown",
    }
    print_result(answer, f"{name}: {outcomes[answer['outcome']]}", output)
    if answer["outcome"] not in ("removed", "requested"):
        raise CommandError("nothing was cancelled; `coterie actors show` lists the waiting messages and their steps", REFUSED)


@actors.command("waits", epilog=examples("actors waits", "order", "order --key ada"))
@NAME
@KEY
@flag("after", "Continue after this place, which the previous page names.", variable=False, metavar="TEXT")
@flag("limit", "Maximum number of waits to show.", variable=False, type=click.IntRange(min=1), default=100, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def list_waits(target: Target, name: str, key: str | None, after: str | None, limit: int, output: str | None) -> None:
    """List the calls that sleep, or wait for a signal or a task."""
    from coterie.node.operations import actor_calls

    page = _run(target, name, actor_calls.waits(key, after, limit), "pages read")
    print_answer(page, "waits_view", output)
    if page["next"] is not None:
        print_note(f"for further waits, give a higher --limit, or --after {page['next']}")


@actors.command(
    "signal", epilog=examples("actors signal", "order approval true --key ada --message-id 17", "till limit 500 --message 7-120")
)
@NAME
@click.argument("signal")
@click.argument("value")
@KEY
@flag("message-id", "The message_id with which it was sent.", variable=False, metavar="TEXT")
@flag("message", "Or else its id from `waits` or `show`.", variable=False, metavar="ID")
@flag("signal-id", "The id of this value. Each further value of a signal needs its own.", variable=False, metavar="TEXT")
@target_options("15s")
@OUTPUT
def send_signal(
    target: Target,
    name: str,
    signal: str,
    value: str,
    key: str | None,
    message_id: str | None,
    message: str | None,
    signal_id: str | None,
    output: str | None,
) -> None:
    """Give a value to the wait_for of a message.

    SIGNAL is the name that the code gives to self.node.wait_for. VALUE is JSON. A repeat is safe.
    It replaces a value with the same id that doesn't fit its type.
    Exit code 1: the id has another value, it is too late, or the message is unknown.
    """
    from coterie.node.operations import actor_calls
    from coterie.transport.json_text import compact_json

    if (message_id is None) == (message is None):
        raise click.UsageError("name the message once; give either --message-id, or --message with an id from `coterie actors waits`")
    try:
        data = compact_json(value.encode())
    except ValueError as error:
        raise click.UsageError(f"the value is not JSON: {error}; give a value such as true, 7 or '\"text\"'") from None
    answer = _run(target, name, actor_calls.signal(signal, data, key, message_id, message, signal_id))
    outcomes = {
        "stored": "the signal is stored",
        "conflict": "the message already has another value of this signal with that id; send a further value with its own --signal-id",
        "too_late": "it is too late, since the message has ended",
        "unknown": "the message is unknown",
    }
    print_result(answer, f"{name}: {outcomes[answer['outcome']]}", output)
    if answer["outcome"] != "stored":
        raise CommandError("nothing was stored; `coterie actors waits` lists the calls that wait", REFUSED)


@actors.command("paths", epilog=examples("actors paths", "order", "order --key ada"))
@NAME
@KEY
@flag("limit", "Maximum number of groups to show.", variable=False, type=click.IntRange(min=1), default=20, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def list_paths(target: Target, name: str, key: str | None, limit: int, output: str | None) -> None:
    """Show both paths of the messages that fail with PathChanged.

    Messages that have left their path in the same way form a group. Its id is for `accept`.
    """
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.paths(key, limit), "pages read")
    print_answer(answer, "paths_view", output)
    if answer["paths"]:
        print_note(
            f"go back to the earlier code, use self.node.patched, or run `coterie actors accept --path ID {as_argument(name)}`; "
            "the missed steps and asks keep their effects, so a renamed step then runs again"
        )


@actors.command("accept", epilog=examples("actors accept", "order --path 3f9c01b27a64", "order --path 3f9c01b27a64 --key ada"))
@NAME
@flag("path", "The id of a group, from `paths`.", variable=False, required=True, metavar="ID")
@KEY
@target_options("15s")
@OUTPUT
def accept(target: Target, name: str, path: str, key: str | None, output: str | None) -> None:
    """Let the messages of one group from `paths` continue on their new path.

    The steps and asks that they have missed keep their effects, so a renamed step runs again. Exit code 1: no message has this id.
    """
    from coterie.node.operations import actor_calls

    answer = _run(target, name, actor_calls.accept(path, key), "steps of the acceptance")
    print_result(answer, f"{name}: {answer['accepted']:,} accepted", output)
    if not answer["accepted"]:
        raise CommandError("no waiting message has left its path in this way; see `coterie actors paths`", REFUSED)


@actors.command("patches", epilog=examples("actors patches", "order fraud-check", "order fraud-check --marked"))
@NAME
@click.argument("patch")
@flag("marked", "List the messages that have stored True instead.", variable=False, is_flag=True)
@KEY
@flag("limit", "Maximum number of messages.", variable=False, type=click.IntRange(min=1), default=100, show_default=True, metavar="N")
@target_options("15s")
@OUTPUT
def list_patches(target: Target, name: str, patch: str, marked: bool, key: str | None, limit: int, output: str | None) -> None:
    """List the begun messages that have not stored True for a patch.

    PATCH is the name that the code gives to self.node.patched. Dead letters with stored outcomes count too.
    Keep the old side of the patch while this lists a message that could reach it. Keep the call while --marked lists any message.
    """
    from coterie.node.operations import actor_calls

    print_answer(_run(target, name, actor_calls.patches(patch, marked, key, limit), "pages read"), "patches_view", output)


@actors.command("verify", epilog=examples("actors verify", "order shop.app:cluster", "order shop.app:cluster --key 42"))
@NAME
@click.argument("app")
@KEY
@flag(
    "patience",
    "Seconds that one replay may take.",
    variable=False,
    type=click.IntRange(1, 86400),
    default=60,
    show_default=True,
    metavar="N",
)
@target_options("15s")
@OUTPUT
def verify_calls(target: Target, name: str, app: str, key: str | None, patience: int, output: str | None) -> None:
    """Check new code against the calls in flight, before you deploy it.

    APP is MODULE:NAME, as for `coterie worker`. No step runs, and nothing is stored or sent. Code outside steps does run.
    Exit code 1: a call would stop. Exit code 2: none would, but some could not be checked.
    """
    from coterie.cli.verify import verify

    verify(name, app, key or "", patience, partial(get_actor, target, "actor-replay", name), output)


@actors.command("pause", epilog=examples("actors pause", "cart"))
@NAME
@target_options("15s")
@OUTPUT
def pause(target: Target, name: str, output: str | None) -> None:
    """Let no further call of an actor begin. Messages and due timers wait."""
    print_result(post_actor(target, "pause-actor", name), f"{name}: paused", output)


@actors.command("resume", epilog=examples("actors resume", "cart"))
@NAME
@target_options("15s")
@OUTPUT
def resume(target: Target, name: str, output: str | None) -> None:
    """End the pause of an actor."""
    answer = post_actor(target, "resume-actor", name)
    print_result(answer, f"{name}: resumed" if answer["changed"] else f"{name}: it was not paused", output)


def _note_unkept(name: str, answer: Document) -> None:
    if answer["unkept"]:
        print_note(
            f"only the topic has {answer['unkept']:,} more, from an earlier version or past the limit of open letters; "
            f"`coterie dead-letters --topic {shlex.quote(name)}` lists them as unkept, and its --requeue takes their numbers"
        )


@contextlib.contextmanager
def _progress(what: str) -> Iterator[Callable[[int, int], None]]:
    try:
        with Progress(logs=True) as tell:
            yield partial(tell, what)
    except KeyboardInterrupt, NoAnswer:
        print_note("the work so far is stored; repeat the command for the rest")
        raise


def _run[T](target: Target, name: str, calls: Calls[T], steps: str = "") -> T:
    """Make the calls of a command over HTTP. With `steps`, the progress counts them."""
    from coterie.actors.errors import CoterieError, Unreachable
    from coterie.node.operations import actor_calls

    tell = Progress()
    counter = itertools.count()
    is_checked = False

    def send(call: Call) -> Document:
        nonlocal is_checked
        if steps and (done := next(counter)):
            tell(steps, done)
        try:
            if call.route.startswith("actor-"):
                return get_actor(target, call.route, name, **call.fields)
            # An unsupported node would ignore the fields that limit a change, such as the method of the letters to dismiss.
            if not is_checked and (old := old_voter(target.require_http(AVAILABLE).get("/status"))):
                raise CommandError(f"nothing was changed: {old}", REFUSED)
            is_checked = True
            return post_actor(target, call.route, name, repeatable=call.is_repeatable, **call.fields)
        except CommandError as error:
            if error.code == REFUSED:
                raise
            raise Unreachable(error.message) from error  # so that `calls` can try again

    try:
        with tell:
            return actor_calls.run(calls, send)
    except CoterieError as error:
        raise (error.__cause__ if isinstance(error.__cause__, CommandError) else CommandError(str(error), REFUSED)) from None
