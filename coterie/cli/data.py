"""The commands for the application's data, and for dead letters."""

from __future__ import annotations

import base64
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from coterie.cli import streams
from coterie.cli.answers import print_answer
from coterie.cli.client import Target
from coterie.cli.cluster import FOLLOW, follow, refusal
from coterie.cli.flags import OUTPUT, command, flag, target_options
from coterie.cli.output import REFUSED, CommandError, Document, as_table, print_bytes, print_json, print_line, print_result, printable

PAGE: Final = 1000  # maximum number of dead letters in a request
MAX_INPUT: Final = 16 << 20  # bytes; the highest `max_payload` that a node can have
SHOWN: Final = 1000  # characters of a record that `subscribe` shows to people

OP: Final = click.argument("op")
DATA: Final = click.argument("data", required=False)
RAW_OUTPUT: Final = flag(
    "output",
    "Format of the answer. raw prints only the bytes from the handler. Default: the handler's text on a terminal, otherwise JSON.",
    type=click.Choice(["table", "json", "raw"]),
)


@command("publish", "orders.created 42", "orders.created @order.json --message-id 7f3c", "orders.created - < order.json")
@click.argument("topic")
@DATA
@flag("message-id", "Id of the record. If you publish again with the same id, there is no second record.", variable=False, metavar="ID")
@flag(
    "acks",
    "When to return. quorum: a quorum has the record on disk. leader: the leader has it on disk. all: the handlers of all live members have also processed it.",
    variable=False,
    type=click.Choice(["quorum", "leader", "all"]),
)
@flag("header", "Header of the record. You can repeat this flag.", variable=False, multiple=True, metavar="NAME=VALUE")
@target_options("15s")
@OUTPUT
def publish(
    target: Target, topic: str, data: str | None, message_id: str | None, acks: str | None, header: Sequence[str], output: str | None
) -> None:
    """Publish DATA on TOPIC, to all nodes.

    DATA is text, - for standard input, or @FILE for the bytes of a file. The answer contains the record's sequence number in the topic.
    """
    more = {"messageId": message_id, "acks": acks, "headers": dict(map(_header, header))}
    body = {"topic": topic, "data": _payload(data), **{name: value for name, value in more.items() if value}}
    answer = _post(target, "publish", body, f"publish on {topic}", output)
    place = f", seq {answer['seq']}, log index {answer['index']}" if "seq" in answer else ""
    print_result(answer, f"published on {topic}{place}", output)


def _header(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise CommandError(f"--header {text!r}: give NAME=VALUE")
    return name, value


@command("subscribe", "orders.created", "orders.created --from -10", "'orders.*' --from 1 --for 1s --output json | jq .text")
@click.argument("topic")
@flag(
    "from",
    "Begin with this sequence number, or with -10 for the last 10 records of each topic. Default: only new records.",
    variable=False,
    type=int,
    metavar="SEQ",
)
@target_options("3s")
@FOLLOW
def subscribe(target: Target, topic: str, output: str | None, count: int | None, **more: Any) -> None:
    """Show the records of TOPIC as they are published, until Ctrl-C.

    TOPIC may contain * and ?. Shows the records that the node at --addr has stored, so the command also works without a quorum.
    This doesn't affect any handler.
    """
    from urllib.parse import urlencode

    query = {"topic": topic} | ({} if more["from"] is None else {"from": more["from"]})
    write = _write_record if as_table(output) else _print_with_text
    follow(target.require_http("records are available"), f"/records?{urlencode(query)}", write, count, more["for"])


def _print_with_text(document: Document, field: str = "data") -> None:
    """Print JSON, and add the field "text" if the base64 in `field` holds UTF-8."""
    try:
        print_json({**document, "text": base64.b64decode(document[field]).decode()})
    except UnicodeDecodeError:
        print_json(document)


def _write_record(record: Document) -> None:
    data, at = base64.b64decode(record["data"]), time.strftime("%H:%M:%S", time.localtime(record["time"]))
    text = printable(data[: 4 * SHOWN].decode(errors="replace")[:SHOWN])
    headers = "".join(f"  {name}={value!r}" for name, value in (record.get("headers") or {}).items())
    more = f"… ({len(data)} bytes)" if len(data) > 4 * SHOWN or len(data.decode(errors="replace")) > SHOWN else ""
    print_line(f"{at}  {record['topic']} {record['seq']}  {text}{more}{headers}")


@command("write", "reserve 42", "import @orders.json --output raw")
@OP
@DATA
@target_options("15s")
@RAW_OUTPUT
def write(target: Target, op: str, data: str | None, output: str | None) -> None:
    """Run the application's handle_write(OP, DATA) on the leader.

    For the forms of DATA, see publish.
    """
    _show_bytes(_post(target, "appwrite", {"op": op, "data": _payload(data)}, f"write {op}", output), "data", output)


@command("apply", "up visits", "set @colour.json --session billing-7f3a --number 1")
@OP
@DATA
@flag("session", "Name of a session that only this client uses, for safe retries.", variable=False, metavar="NAME")
@flag("number", "Number of the command in its session, starting at 1.", variable=False, type=click.IntRange(min=1), metavar="N")
@target_options("15s")
@RAW_OUTPUT
def apply(target: Target, op: str, data: str | None, session: str | None, number: int | None, output: str | None) -> None:
    """Run a replicated command on the handlers of all nodes.

    Every node runs handle_apply(OP, DATA), for all commands in the same order. The answer is the result from the node that you ask.
    For the forms of DATA, see publish.
    If you give --session and --number, you can safely retry, because the command is applied only once.
    """
    if (session is None) != (number is None):
        raise CommandError("--session and --number belong together: give both, or neither")
    body: Document = {"op": op, "data": _payload(data)}
    if session is not None:
        body |= {"session": session, "number": number}
    _show_bytes(_post(target, "apply", body, f"apply {op}", output), "result", output)


@command("read", "stock 42", "export --output raw > orders.json")
@OP
@DATA
@target_options("15s")
@RAW_OUTPUT
@flag(
    "consistency",
    "Read from the handler of the node at --addr, not of the leader. linearizable: the answer includes all commands that were acknowledged before. "
    "lease: the same, if the leader's clock is reliable. local: the answer may be outdated.",
    variable=False,
    type=click.Choice(["linearizable", "lease", "local"]),
)
def read(target: Target, op: str, data: str | None, output: str | None, consistency: str | None) -> None:
    """Run the application's handle_read(OP, DATA).

    The method runs on the leader, or if you give --consistency, on the node at --addr. For the forms of DATA, see publish.
    """
    body = {"op": op, "data": _payload(data), **({"consistency": consistency} if consistency else {})}
    _show_bytes(_post(target, "read", body, f"read {op}", output, repeatable=True), "data", output)


def _post(target: Target, operation: str, body: Document, what: str, output: str | None, repeatable: bool = False) -> Document:
    """Send a request to the application, and return the answer.

    For a refusal, raises CommandError. If the output is JSON, first prints the refusal.
    """
    answer = target.post(operation, body, repeatable)
    if "error" in answer:
        if not as_table(output):
            print_json(answer)
        raise refusal(what, answer)
    return answer


def _payload(data: str | None) -> str:
    """Return the bytes that the argument DATA means, in base64."""
    raw = read_argument(data or "")
    if len(raw) > MAX_INPUT:
        limit = f"the limit is the nodes' max_payload: 1 MiB by default, and at most {MAX_INPUT >> 20} MiB"
        raise CommandError(f"DATA has more than {MAX_INPUT} bytes, and {limit}; split it", REFUSED)
    return base64.b64encode(raw).decode()


def read_argument(argument: str) -> bytes:
    """Return the bytes of standard input (-), a file (@FILE), or the argument.

    Stops reading just beyond `MAX_INPUT` bytes. Raises CommandError.
    """
    if argument in ("-", "@-"):
        with streams.reading(streams.STANDARD) as source:
            return source.read(MAX_INPUT + 1)
    if not argument.startswith("@"):
        return argument.encode("utf-8", "surrogateescape")
    from coterie.actors.runtime.arguments import path

    try:
        with Path(path(argument[1:])).open("rb") as file:
            return file.read(MAX_INPUT + 1)
    except OSError as error:
        raise CommandError(f"{argument}: {error.strerror}; give @ and the path of a file that you can read") from None


def _show_bytes(answer: Document, field: str, output: str | None) -> None:
    """Print the handler's answer as text, as bytes or as JSON."""
    if output != "raw" and not as_table(output):
        _print_with_text(answer, field)
        return
    raw = base64.b64decode(answer[field])
    binary = raw.decode(errors="replace").encode() != raw
    if output != "raw" and (sys.stdout.isatty() or not binary):  # a pipe gets binary data unchanged
        for line in raw.splitlines():
            print_line(line.decode(errors="backslashreplace"))
        return
    print_bytes(raw if output == "raw" or raw.endswith(b"\n") else raw + b"\n")


# -- dead letters ---------------------------------------------------------------------------------------------------------------------


@command("dead-letters", "--topic orders.created", "--output json | jq '.letters[].reason'", "--requeue 7 --requeue 9")
@flag("topic", "Show only dead letters of this topic or actor.", variable=False, metavar="TOPIC")
@flag(
    "limit",
    "Maximum number of letters to show, newest first.",
    variable=False,
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    metavar="N",
)
@flag(
    "requeue",
    "Publish the record of this letter again. You can repeat this flag.",
    variable=False,
    multiple=True,
    type=int,
    metavar="LETTER",
)
@target_options("15s")
@OUTPUT
def dead_letters(target: Target, topic: str | None, limit: int, requeue: Sequence[int], output: str | None) -> None:
    """Show dead letters, or publish their records again.

    A dead letter is a record that a handler failed to process too often. Every node stores all dead letters.
    If you requeue a letter twice within a minute, its record is published again only once. An actor's letter is never requeued twice.
    """
    target.require_http("dead letters are available")
    if not requeue:
        print_answer(_fetch_letters(target, topic, limit), "letters_view", output)
        return
    rows = [{"letter": letter, **target.post("requeue", {"letter": letter}, repeatable=True)} for letter in requeue]
    if not as_table(output):
        print_json({"requeued": rows})
    else:
        for row in rows:
            if "notice" in row:
                print_line(f"letter {row['letter']}: {row['notice']}")
            elif "error" not in row:
                print_line(f"letter {row['letter']}: published again on {row['topic']}, seq {row['seq']}")
    refused = [f"letter {row['letter']}: {row['error']}" for row in rows if row.get("error")]
    if refused:
        raise CommandError("; ".join(refused), REFUSED)


def _fetch_letters(target: Target, topic: str | None, limit: int) -> Document:
    """Fetch up to `limit` letters, page by page.

    Returns a document with the format of GET /dead-letters.
    """
    from urllib.parse import urlencode

    letters: list[Document] = []
    before: int | None = None
    while True:
        query: dict[str, Any] = {"limit": min(PAGE, limit - len(letters)), "topic": topic, "before": before}
        page = target.get(f"/dead-letters?{urlencode({name: value for name, value in query.items() if value})}")
        if not isinstance(page.get("letters"), list):
            raise CommandError(str(page.get("error") or "the answer contains no letters; check that this is a management address"), REFUSED)
        letters += page["letters"]
        before = page.get("next")
        if before is None or len(letters) >= limit:
            return {"letters": letters, "next": before}


COMMANDS: Final = (publish, subscribe, write, apply, read, dead_letters)
