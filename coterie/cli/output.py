"""Prints the output of commands.

Answers go to standard output, as a table or JSON, and messages for the operator to standard error. Also defines the exit codes.
Names and error texts come from users, so each function for text escapes control characters. Commands print it only through them.
"""

from __future__ import annotations

import io
import json
import os
import re
import select
import sys
import threading
from typing import Any, Final

import click

from coterie.proto.status_warnings import CLUSTER, NOTICE, WARNING, WORK, Facts, StatusWarning
from coterie.transport.escaping import escaped, escaped_json

Document = dict[str, Any]

COMMAND_NAMES: Final[list[str]] = []  # the package fills it, since it imports this module
OK: Final = 0
REFUSED: Final = 1  # the request was refused, or the cluster is degraded
FAILED: Final = 2  # no quorum, no answer, wrong usage or configuration


class CommandError(click.ClickException):
    """Ends a command with a message on standard error, and the exit code `code`."""

    def __init__(self, text: str, code: int = FAILED) -> None:
        super().__init__(escaped(" ".join(text.split())))
        self.code = code
        vars(self)["exit_code"] = code  # click reads this attribute, even if another application includes our commands


class NoAnswer(CommandError):
    """A node did not answer. `sent` says whether it may have received the request."""

    def __init__(self, text: str, sent: bool) -> None:
        super().__init__(text)
        self.sent = sent


def program() -> str:
    """Return the name by which the user has called the command."""
    return "clusterctl" if sys.argv and sys.argv[0].rpartition("/")[2] == "clusterctl" else "coterie"


def named(text: str) -> str:
    """Return help or a message with that name in the command lines that it suggests.

    This also covers the messages of nodes, which don't know the name.
    """
    if program() == "coterie":
        return text
    # Without a command or a flag after it, `coterie` is the library.
    call = rf"(?<![\w'\"/.-])coterie(?=\s+(?:--|(?:{'|'.join(COMMAND_NAMES)})\b))"
    return re.sub(rf"{call}|(?<=/completions/)coterie", "clusterctl", text)


def is_celery(queue: str) -> bool:
    """Return whether a queue belongs to Celery."""
    return queue.startswith("celery:")


def exit_with(code: int) -> None:
    """End the command with this exit code. Does nothing if the code is 0."""
    if code:
        raise click.exceptions.Exit(code)


def as_table(output: str | None) -> bool:
    """Return whether to print a table instead of JSON, given the value of --output."""
    return output == "table" or (not output and sys.stdout.isatty())


def print_json(document: Document) -> None:
    """Print a JSON document on one line."""
    line = escaped_json(json.dumps(document, ensure_ascii=False)) + "\n"
    if isinstance(getattr(sys.stdout, "buffer", None), io.RawIOBase):
        print_bytes(line.encode(sys.stdout.encoding, sys.stdout.errors or "strict"))
    else:
        sys.stdout.write(line)
        sys.stdout.flush()


def print_bytes(data: bytes) -> None:
    """Print all of the data, without escaping it. Raises OSError."""
    sys.stdout.flush()
    left = memoryview(data)
    while left:  # with PYTHONUNBUFFERED, a full disk or a closed pipe takes a part, and only the next write fails
        left = left[sys.stdout.buffer.write(left) :]
    sys.stdout.buffer.flush()


def print_line(text: str) -> None:
    """Print one line of text."""
    click.echo(escaped(text))


class _StatusLine:
    """The last line of a terminal on standard error, which any thread may replace."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._is_shown = False

    def show(self, text: str) -> None:
        columns = os.get_terminal_size(sys.stderr.fileno()).columns or 80
        with self.lock:
            self._is_shown = bool(text)
            sys.stderr.write(f"\r\x1b[K{escaped(text)[: columns - 1]}")  # a line that wraps can't be replaced
            sys.stderr.flush()

    def clear(self) -> None:
        if self._is_shown:
            self.show("")


STATUS_LINE: Final = _StatusLine()


def print_note(text: str) -> None:
    """Print a message for the operator on standard error."""
    with STATUS_LINE.lock:
        STATUS_LINE.clear()
        sys.stderr.write(f"{program()}: {escaped(named(text))}\n")


def for_table(part: Any, key_is_field: bool = True) -> Any:
    """Return a document with all its text escaped.

    Later, a table couldn't tell its own line breaks from those of users.

    Args:
        key_is_field: False for the headers of a task, whose names come from users.
    """
    if isinstance(part, dict):  # `format_value` escapes the value of a map, as JSON
        document = {
            for_table(key): each if key == "value" and key_is_field else for_table(each, key != "headers") for key, each in part.items()
        }
        if key_is_field and isinstance(part.get("traceback"), str):  # its view indents all lines, so none can pose as the command's own
            document["traceback"] = "\n".join(map(escaped, part["traceback"].rstrip().split("\n")))
        return document
    if isinstance(part, (list, tuple)):
        return [for_table(each) for each in part]
    return escaped(part) if isinstance(part, str) else part


def print_result(document: Document, text: str, output: str | None) -> None:
    """Print the answer as JSON, or as `text` instead of a table.

    An empty `text` prints nothing, because an error follows.
    """
    if not as_table(output):
        print_json(document)
    elif text:
        print_line(text)


def format_value(item: Document) -> str:
    """Return the value of a map's item as text."""
    return escaped_json(json.dumps(item["value"], ensure_ascii=False)) if "value" in item else f"{item['data']} (base64)"


def printable(text: str) -> str:
    """Replace control characters, because the terminal would interpret them."""
    return "".join(c if c.isprintable() else "·" for c in text)


def output_closed() -> bool:
    """Return whether the reader of standard output has closed it, as `head` does."""
    try:
        poll = select.poll()
        poll.register(sys.stdout, 0)  # errors are always reported
        return bool(poll.poll(0))
    except io.UnsupportedOperation, OSError:  # not a file, for example in a test
        return False


def warnings_in(status: Document) -> list[StatusWarning]:
    """Return the warnings and the notices of a status."""
    keys = ("Code", "Scope", "Severity", "Text", "Detail", "Reporter", "StandsFor")
    facts = [Facts(*(record[key] for key in keys)) for record in status.get("WarningRecords") or ()]
    texts = [*(status.get("Warnings") or ()), *(status.get("Notices") or ())]
    # A node of go-cluster sends only the texts.
    return list(map(StatusWarning, texts, facts or [Facts("", CLUSTER, WARNING, text) for text in texts], strict=False))


def staleness(status: Document) -> str:
    """Return a note on the age of the figures in a status, or "" if they are current."""
    if (seconds := status.get("StaleFor")) is None:
        return ""
    return f"the figures of actors, tasks, jobs and stores are at least {int(seconds):,} s old, because this node has no quorum"


def status_code(document: Document, work: bool = True) -> int:
    """Return the exit code for a status.

    Args:
        work: Whether warnings about actors, tasks, jobs, maps, stores and their limits count.
    """
    if not document.get("LeaderID"):
        return FAILED
    voters = [m for m in document.get("Members") or () if m.get("Suffrage") == "voter"]
    alive = [m for m in voters if m.get("State", "alive") in ("alive", "suspect")]
    if voters and len(alive) < len(voters) // 2 + 1:
        return FAILED
    present = [each for each in warnings_in(document) if each.facts.severity != NOTICE and (work or each.facts.scope != WORK)]
    return OK if document["Healthy"] and not present and len(alive) == len(voters) else REFUSED
