"""Imports the lines of an export, for the command, the route and Python.

All lines are checked before the first is sent. They wait in a temporary database meanwhile, which finds a repeated key in flat memory.
"""

from __future__ import annotations

import base64
import io
import json
import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, NamedTuple, cast

from coterie.actors.errors import InvalidRequest, StorageError
from coterie.node.operations.actor_calls import Document
from coterie.node.operations.key_lines import MAX_LINE, KeyLine, Marked, RowLine, read_line
from coterie.state.codec import decode_result, encode
from coterie.state.commands import NOTHING, Command, Declined, Refused
from coterie.state.durable.commands import RegisterActor
from coterie.state.durable.repairs import ImportKeys, StageRows
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.user_rows import read_id
from coterie.state.messages import AppliedBatch, StateCommand, request_encoded

if TYPE_CHECKING:
    import sqlite3

STEP_KEYS: Final = 256  # One request imports at most this many keys.
STEP_ROWS: Final = 1024  # One request imports at most this many rows.
STEP_BYTES: Final = 256 << 10  # One request has at most this many bytes, unless it has only one line.
MAX_BODY: Final = MAX_LINE * 4 // 3 + 4096  # The route accepts a body of this many bytes.
MAX_NAMED: Final = 100  # A result names at most this many of the keys that were kept.
_PADDING: Final = " \t\r\n\ufeff\x1a"  # Joined files have byte order marks and Ctrl-Z in their middle.
_SCHEMA: Final = """
PRAGMA cache_size = -16384; -- KiB
CREATE TABLE keys (number INTEGER PRIMARY KEY, key BLOB UNIQUE, line BLOB);
CREATE TABLE shelves (number, key, name, is_text, count, PRIMARY KEY (key, name));
CREATE TABLE items (number INTEGER PRIMARY KEY, key, name, is_text, id, line, UNIQUE (key, name, id));
"""

Send = Callable[[Document], Document]  # The function sends a POST /import-keys for one class.
_Key = tuple[int, bytes]  # The pair holds the number of a line, and the key on that line.
Source = str | os.PathLike[str] | Iterable[str] | Iterable[bytes]


class ImportResult(NamedTuple):
    """The outcome of an import of keys.

    Attributes:
        imported: The number of keys that it has stored.
        kept: The number of keys that it has left alone, because they had a state or timers.
        kept_keys: The first 100 of those.
        created: Whether the cluster had no class of this name before.
    """

    imported: int
    kept: int
    kept_keys: list[str]
    created: bool


# -- one step ---------------------------------------------------------------------------------------------------------------------


def import_request(name: str, data: bytes, overwrite: bool, drop_rows: bool, stamp: str | None) -> StateCommand:
    """Return the request that stores some lines. Raises InvalidRequest.

    Args:
        stamp: Joins rows to the line of their key in a later request.
    """
    numbers: dict[object, int] = {}
    keys: list[KeyLine] = []
    rows: list[RowLine] = []
    for number, _, line in _checked(io.BytesIO(data)):
        if isinstance(line, RowLine):
            rows.append(line)
            first = numbers.setdefault(line[:3], number)
        else:
            keys.append(line)
            first = numbers.setdefault(line.imported.key, number)
        if first != number:
            raise _repeated(number, first, "id" if isinstance(line, RowLine) else "key")
        if len(keys) > STEP_KEYS or len(rows) > STEP_ROWS:
            raise InvalidRequest(f"data has more than {STEP_KEYS} keys or {STEP_ROWS} rows; send several requests")
    if not numbers:
        raise InvalidRequest("data has no keys; give lines of `coterie actors export` in base64")
    shelves = {line.imported.key: line.shelves or {} for line in keys if drop_rows or line.shelves is not None}
    if any(row.key not in shelves and (stamp is None or row.key in numbers) for row in rows):
        raise InvalidRequest('data has a row without a key that lists it in "rows"; add that line, or send it later with the same importId')
    stamp = stamp or secrets.token_hex(16)
    commands: list[Command] = [RegisterActor(name, keyed=True)]
    if rows:
        commands.append(StageRows(name, stamp, _as_changes(rows), overwrite))
    if keys:
        shown = {line.imported.key: line.shown for line in keys if line.shown is not None}
        commands.append(
            ImportKeys(name, [line.imported for line in keys], overwrite, shelves or None, stamp if shelves else "", shown or None)
        )
    return request_encoded(list(map(encode, commands)), None)


def _as_changes(rows: list[RowLine]) -> list[tuple[str, RowChanges]]:
    found: dict[tuple[str, str], RowChanges] = {}
    for line in rows:
        changes = found.setdefault((line.key, line.name), RowChanges(line.name, line.is_text, {}))
        changes.rows[line.row] = line.data
        if isinstance(number := read_id(line.row), int):
            changes.last = max(changes.last, number)
    return [(key, changes) for (key, _), changes in found.items()]


def import_document(applied: AppliedBatch) -> Document:
    """Convert its reply. `kept` has places, since the audit log must get no keys."""
    results = []
    for outcome in applied.results():
        if isinstance(result := decode_result(outcome), Refused):
            raise InvalidRequest(result.text)
        results.append(result)
    registered, *_, stored = results
    return {"created": registered != NOTHING, "kept": list(stored.places) if isinstance(stored, Declined) else []}


def _checked(lines: Iterable[str | bytes]) -> Iterator[tuple[int, bytes, KeyLine | RowLine]]:
    """Yield the number, the text and the content of each line that is not blank."""
    for number, line in enumerate(lines, 1):
        try:
            if text := (line if isinstance(line, str) else line.decode()).strip(_PADDING).encode():
                # A step has one key or row in each line. JSON has line breaks only between its parts.
                yield number, text.replace(b"\n", b" "), read_line(text)
        except UnicodeError:
            raise InvalidRequest(f"line {number} is not UTF-8, so nothing was imported; save the file as UTF-8") from None
        except Marked as error:
            raise InvalidRequest(f"nothing was imported, because of line {number}: {error}") from None
        except ValueError as error:
            remedy = "give each key and each row one line, as `coterie actors export` does"
            raise InvalidRequest(f"line {number}: {error!s:.400}. Nothing was imported; {remedy}") from None


def _repeated(number: int, first: int, what: str = "key") -> InvalidRequest:
    return InvalidRequest(f"line {number} has the same {what} as line {first}, so nothing was imported; remove one of them")


# -- a whole file -----------------------------------------------------------------------------------------------------------------


def lines_in(file: IO[bytes]) -> Iterator[str]:
    """Yield the lines of a file or a pipe in UTF-8, UTF-16 or UTF-32."""
    buffered = io.BufferedReader(cast(io.RawIOBase, file))  # A pipe can't return to its first bytes, but this reader can peek at them.
    encoding = json.detect_encoding(buffered.peek(4)[:4])
    # A wrong byte becomes a surrogate, so that `_checked` can name its line.
    with io.TextIOWrapper(buffered, encoding, "surrogateescape") as text:
        try:
            while line := text.readline(2 * MAX_LINE):
                yield line
        except UnicodeError:
            raise InvalidRequest(f"the file is not {encoding} throughout, so nothing was imported; save it as UTF-8") from None


def import_lines(
    send: Send,
    lines: Iterable[str | bytes],
    overwrite: bool,
    drop_rows: bool,
    tell: Callable[[str, int, int], object] = lambda part, done, total: None,
) -> ImportResult:
    """Check all lines, and then store them in steps.

    Args:
        tell: Gets the part of the work, and the number of lines that are done, and of all. 0: that is unknown.
    """
    import sqlite3  # The import is local, because some builds of Python lack sqlite3, and nothing else needs it.

    if drop_rows and not overwrite:
        raise InvalidRequest("only an import that overwrites can drop rows; add --overwrite, or overwrite=True")
    options = {"overwrite": overwrite, "dropRows": drop_rows, "importId": secrets.token_hex(16)}
    try:
        with closing(sqlite3.connect("")) as spool:  # The empty name gives a temporary file.
            spool.executescript(_SCHEMA)
            total = 0
            for each in _checked(lines):
                _store(spool, *each)
                total += 1
                tell("lines checked", total, 0)
            _check_rows(spool)
            try:
                result = _send_all(lambda fields: send(fields | options), _in_order(spool), lambda done: tell("lines stored", done, total))
            except BaseException:
                # The first error says more than one of this request. If it fails, the cluster discards the rows after `STAGED_FOR`.
                with suppress(Exception):
                    if spool.execute("SELECT 1 FROM items").fetchone():
                        send({"importId": options["importId"], "discard": True})
                raise
    except sqlite3.OperationalError as error:
        raise StorageError(f"the temporary copy of the lines has failed: {error}; set TMPDIR to a directory with room") from None
    if overwrite and result.kept:
        cause = f"some keys ({result.kept:,}) have rows, which their lines don't mention, such as {result.kept_keys[0]!r}"
        outcome = f"They are unchanged, and the others ({result.imported:,}) are imported"
        raise InvalidRequest(f"{cause}. {outcome}; to delete those rows, add --drop-rows, or drop_rows=True")
    return result


def _store(spool: sqlite3.Connection, number: int, text: bytes, line: KeyLine | RowLine) -> None:
    if isinstance(line, RowLine):
        key = line.key.encode()
        values = number, key, line.name, line.is_text, line.row, text
        if not spool.execute("INSERT OR IGNORE INTO items VALUES (?, ?, ?, ?, ?, ?)", values).rowcount:
            first = spool.execute("SELECT number FROM items WHERE key = ? AND name = ? AND id = ?", (key, line.name, line.row))
            raise _repeated(number, first.fetchone()[0], "id")
        return
    key = line.imported.key.encode()
    if not spool.execute("INSERT OR IGNORE INTO keys VALUES (?, ?, ?)", (number, key, text)).rowcount:
        raise _repeated(number, spool.execute("SELECT number FROM keys WHERE key = ?", (key,)).fetchone()[0])
    for name, shelf in (line.shelves or {}).items():
        spool.execute("INSERT INTO shelves VALUES (?, ?, ?, ?, ?)", (number, key, name, shelf.is_text, shelf.rows))


def _check_rows(spool: sqlite3.Connection) -> None:
    """Compare the rows with what the lines of their keys announce."""
    strays = "SELECT i.number, s.number FROM items i LEFT JOIN shelves s USING (key, name) WHERE s.is_text IS NOT i.is_text ORDER BY 1"
    for number, of_key in spool.execute(strays):
        cause = 'no line of its key has that name in "rows"' if of_key is None else f'line {of_key} gives "ids" another type'
        raise InvalidRequest(f"line {number} is a row, but {cause}. Nothing was imported; correct or remove the row")
    counts = "SELECT number, name, count, (SELECT count(*) FROM items i WHERE i.key = s.key AND i.name = s.name) FROM shelves s"
    for number, name, count, found in spool.execute(counts):
        if found != count:
            remedy = 'export again if the file is cut off, or correct "count" if you have added or removed rows'
            raise InvalidRequest(
                f"line {number} counts {count:,} rows of {name!r}, but the file has {found:,}. Nothing was imported; {remedy}"
            )


def _in_order(spool: sqlite3.Connection) -> Iterator[tuple[_Key | None, bytes]]:
    """Yield each key with its line, after the lines of its rows, which have None."""
    # The node stores keys in this order. In any other, each key would rewrite pages of its own once the class is large.
    has_rows = spool.execute("SELECT 1 FROM items").fetchone()
    for number, key, line in spool.execute("SELECT number, key, line FROM keys ORDER BY key"):
        for (row,) in spool.execute("SELECT line FROM items WHERE key = ? ORDER BY name, id", (key,)) if has_rows else ():
            yield None, row
        yield (number, key), line


def _send_all(send: Send, lines: Iterable[tuple[_Key | None, bytes]], tell: Callable[[int], object]) -> ImportResult:
    done = imported = kept = 0
    named: list[_Key] = []
    created = False
    for keys, step in _steps(lines):
        answer = send({"data": base64.b64encode(b"\n".join(step)).decode()})
        named = sorted(named + [keys[place] for place in answer["kept"]])[:MAX_NAMED]
        kept += len(answer["kept"])
        imported += len(keys) - len(answer["kept"])
        created |= answer["created"]
        done += len(step)
        tell(done)
    return ImportResult(imported, kept, [key.decode() for _, key in named], created)


def _steps(lines: Iterable[tuple[_Key | None, bytes]]) -> Iterator[tuple[list[_Key], list[bytes]]]:
    """Yield the keys and the lines of each request."""
    keys: list[_Key] = []
    step: list[bytes] = []
    size = 0
    for key, line in lines:
        if step and (len(keys) == STEP_KEYS or len(step) == STEP_ROWS or size + len(line) > STEP_BYTES):
            yield keys, step
            keys = []
            step = []
            size = 0
        if key is not None:
            keys.append(key)
        step.append(line)
        size += len(line)
    if step:
        yield keys, step


def import_keys(send: Send, source: Source, overwrite: bool, drop_rows: bool) -> ImportResult:
    """Import the file with this path, or these lines."""
    if not isinstance(source, (str, os.PathLike)):
        return import_lines(send, source, overwrite, drop_rows)
    with Path(source).open("rb") as file:
        return import_lines(send, lines_in(file), overwrite, drop_rows)
