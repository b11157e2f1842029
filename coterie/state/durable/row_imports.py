"""The rules that stage, trim and erase rows for operators. Pure code.

A staged space has no owner, and no head names it. `ImportKeys` hands it to its key, together with the state and the timers.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from coterie.state.commands import Done, Refused, Result, Stepped
from coterie.state.durable.key_tables import Head
from coterie.state.durable.repairs import DiscardImport, EraseRows, ImportedShelf, StageRows, TrimRows
from coterie.state.durable.replies import unknown_actor, wrong_address
from coterie.state.durable.row_values import MAX_ROW_ID, RowChanges, Shelf
from coterie.state.durable.table import ActorTable
from coterie.state.durable.user_rows import (
    SPACE_BYTES,
    SWEEP_BYTES,
    TEXT,
    TOP,
    Owner,
    Staged,
    UserRows,
    is_valid,
    number_id,
    read_id,
    space_for,
    spaces_of,
)

# If no further step of a trim follows, a key whose call it has interrupted runs again after this many milliseconds.
TRIM_PAUSE: Final = 5000
INCOMPLETE: Final = (
    "the rows that have arrived for a key don't match its line, so the key is unchanged. "
    "Another import, a deletion, a full disk or a pause of 10 minutes may have discarded them; run the import again"
)


def misaddressed(table: ActorTable, name: str, key: str) -> str:
    return wrong_address(name, name in table.keyed, key) if name in table else unknown_actor(name)


def is_kept(head: Head | None, overwrites: bool, knows_rows: bool = True) -> bool:
    """Return whether an import must leave a key alone."""
    if head is None:
        return False
    if head.shelves:
        return not (overwrites and knows_rows)
    return head.is_stored and not overwrites


def _shelf_so_far(user: UserRows, owner: Owner, stamp: str, is_text: bool) -> Shelf | None:
    """Return what an import has staged, or None if it can't continue."""
    space = space_for(owner, f"import {stamp}")
    if (staged := user.staged.get(space)) is not None:
        return staged.shelf if staged.shelf.is_text == is_text else None
    is_used = user.owners.get(space) is not None or user.retired.get(space) is not None
    return None if is_used else Shelf(space, is_text)


def stage_rows(table: ActorTable, command: StageRows, index: int) -> Result:
    planned = {}
    for key, changes in command.rows:
        if refusal := misaddressed(table, command.actor, key):
            return Refused(refusal)
        rows = table.keyed[command.actor].rows
        owner = Owner(key, changes.name)
        if owner in planned or not is_valid(changes):
            return Refused("a row has an invalid id; give all rows of one name ids of the same type")
        if is_kept(rows.find(key), command.overwrites):
            continue
        if (shelf := _shelf_so_far(rows.user, owner, command.stamp, changes.is_text)) is None:
            return Refused(INCOMPLETE)
        planned[owner] = shelf, changes
    now = table.clock.milliseconds
    for owner, (shelf, changes) in planned.items():
        user = table.keyed[command.actor].rows.user
        for staged in user.staged_for(owner.key):
            # Rows that another import has staged for this key are discarded, so that repeated imports don't pile up.
            if staged.stamp != command.stamp:
                user.discard(staged)
            elif staged.at != now:
                user.staged.replace(staged.shelf.space, staged._replace(at=now))
        store = user.staged.add if user.staged.get(shelf.space) is None else user.staged.replace
        store(shelf.space, Staged(user.change(shelf, changes), command.stamp, now))
        table.stirred[command.actor] = None
    return Done(index)


def complete_shelves(user: UserRows, key: str, stamp: str, wanted: dict[str, ImportedShelf]) -> dict[str, Shelf] | None:
    """Return the staged shelves of a key, or None unless they are the wanted ones."""
    shelves = {}
    for name, each in wanted.items():
        shelf = _shelf_so_far(user, Owner(key, name), stamp, each.is_text)
        if shelf is None or shelf.rows != each.rows:
            return None
        shelves[name] = shelf._replace(last=max(shelf.last, each.last))
    arrived = {staged.shelf.space for staged in user.staged_for(key) if staged.stamp == stamp}
    return shelves if arrived <= {shelf.space for shelf in shelves.values()} else None


def take(user: UserRows, key: str, shelves: dict[str, Shelf]) -> dict[str, Shelf]:
    """Make a key the owner of complete shelves, and return them for its head."""
    for name, shelf in shelves.items():
        if user.staged.get(shelf.space) is not None:
            user.staged.remove(shelf.space)
        user.owners.add(shelf.space, Owner(key, name))
    return shelves


def discard_import(table: ActorTable, command: DiscardImport, index: int) -> Result:
    if (keys := table.keyed.get(command.actor)) is None:
        return Stepped({})
    user = keys.rows.user
    low = bytes.fromhex(command.after.strip()) + b"\0"
    found = [staged for _, staged in islice(user.staged.items(low, TOP * (SPACE_BYTES + 1)), command.most)]
    for staged in found:
        if staged.stamp == command.stamp:
            user.discard(staged)
    table.stirred[command.actor] = None
    return Stepped({}, found[-1].shelf.space.hex() if len(found) == command.most else None)


def trim_rows(table: ActorTable, command: TrimRows, index: int) -> Result:
    if refusal := misaddressed(table, command.actor, command.key):
        return Refused(refusal)
    keys = table.keyed[command.actor]
    head = keys.rows.find(command.key)
    if head is None or (shelf := head.shelves.get(command.rows)) is None:
        return Stepped({"deleted": 0})
    bounds = [bound for bound in (command.after, command.before) if bound is not None]
    if any(isinstance(bound, str) != shelf.is_text or len(_stored_id(bound)) > MAX_ROW_ID + 1 for bound in bounds):
        return Refused("a bound is no valid id of these rows; see `coterie actors rows`")
    low = b"" if command.after is None else _stored_id(command.after) + b"\0"
    high = TOP if command.before is None else _stored_id(command.before)
    found = []
    work = command.most
    for row, data in keys.rows.user.between(shelf.space, low, high) if low < high else ():
        found.append(row)
        work -= 1 + len(data) // SWEEP_BYTES
        if work <= 0:
            break
    if found:
        keys.rows.change_rows(head, RowChanges(command.rows, shelf.is_text, dict.fromkeys(found), shelf.last), "")
        # An idle instance may have kept these rows, and a running call may have read them. The new version makes both load the key again.
        head.version = head.version and table.clock.revision
    table.stirred[command.actor] = None
    is_running = bool(found) and head.key in keys.grants
    if is_running:
        table.notify(keys.record)
    # The key pauses until the last step, or each step would begin its call once more. Any other pause has an error, or is an absence.
    if is_running or (head.retry_at and not (head.error or head.is_away)):
        keys.restart(head, TRIM_PAUSE if work <= 0 else 0)
    else:
        keys.rows.save(head)
    return Stepped({"deleted": len(found)}, read_id(found[-1]) if work <= 0 else None)


def _stored_id(given: int | str) -> bytes:
    return TEXT + given.encode() if isinstance(given, str) else number_id(given)


def erase_rows(table: ActorTable, command: EraseRows, index: int) -> Result:
    if refusal := misaddressed(table, command.actor, command.key):
        return Refused(refusal)
    user = table.keyed[command.actor].rows.user
    for staged in user.staged_for(command.key):
        user.discard(staged)
    table.stirred[command.actor] = None
    return Stepped({}, None if user.sweep(command.most, spaces_of(command.key)) else 0)
