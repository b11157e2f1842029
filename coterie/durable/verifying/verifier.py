"""Finds the calls in flight of one actor or class, and replays each.

Workers go on meanwhile, so a message may end between two reads. Its result is then dropped.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process import forks
from coterie.durable.definition import ActorClass, Offer
from coterie.durable.verifying.replay import Read, Replay, Result
from coterie.state.durable.key_queries import KeyDetails, decode_key_details
from coterie.state.durable.messages import Identity
from coterie.state.durable.path_queries import PATCHES, BegunMessage, PathQuery, decode_path_page
from coterie.state.durable.repairs import id_of_message
from coterie.state.durable.replies import GrantedKey, decode_journal_page
from coterie.state.tables import pack

AT_ONCE: Final = 16  # This many calls are replayed side by side, since a coroutine that has left its path first stalls for seconds.
_JOURNAL: Final = "adopted_journal"


def calls_in_flight(name: str, key: str, read: Read) -> list[BegunMessage]:
    """List the waiting messages that have begun a wait. Raises InvalidRequest."""
    calls = []
    after: str | None = ""
    while after is not None:
        # No message has a patch without a name, so this query lists all that have begun.
        page = decode_path_page(read(PATCHES, pack(PathQuery(name, key, after))))
        if page.refusal:
            raise InvalidRequest(page.refusal)
        calls += [each for each in page.messages if each.owner == "message"]
        after = page.next
    return calls


class Verifier:
    """Checks one class against the stored calls.

    Args:
        read: Several threads call it.
        patience: The seconds that one replay may take.
    """

    def __init__(self, offer: Offer, definition: ActorClass, read: Read, patience: float) -> None:
        self._offer = offer
        self._definition = definition
        self._read = read
        self._patience = patience

    def results(self, calls: list[BegunMessage]) -> Iterator[tuple[BegunMessage, Result]]:
        """Yield each call with its result. Raises the errors of `read`."""
        loop = asyncio.new_event_loop()
        thread = forks.own_thread("coterie/verify-loop", loop.run_forever)
        thread.start()
        pool = ThreadPoolExecutor(min(AT_ONCE, self._offer.concurrency or 1), "coterie/verify")
        try:
            results = pool.map(lambda each: self._check(each, loop), calls, buffersize=4 * AT_ONCE)
            yield from ((call, result) for call, result in zip(calls, results, strict=True) if result is not None)
        finally:
            pool.shutdown(cancel_futures=True)
            loop.call_soon_threadsafe(loop.stop)
            thread.join(self._patience)
            if not loop.is_running():
                loop.close()

    def _details(self, call: BegunMessage) -> KeyDetails | None:
        """Read the key of a call, unless that call has ended."""
        details = decode_key_details(self._read("key_details", pack((self._offer.name, call.key, False))))
        return details if list(map(id_of_message, details.activity.messages[:1])) == [call.message] else None

    def _check(self, call: BegunMessage, loop: asyncio.AbstractEventLoop) -> Result | None:
        if not call.is_strict:
            return Result(unchecked="it has begun under the rules of 0.11.0, and has no path yet")
        if not call.message:
            return Result(unchecked="it is the record of a topic, or a requeued letter behind another message")
        if (details := self._details(call)) is None:
            return None
        message = details.activity.messages[0]
        head, state = details.report.head, details.report.state
        stored = GrantedKey(call.key, 0, 0, 0, len(state or b""), state, [message], shelves=None if head is None else head.shelves)
        page = decode_journal_page(self._read(_JOURNAL, pack((self._offer.name, call.key, *Identity.of(message)[:2]))))
        if page.path is None:
            return None

        def read(op: str, data: bytes) -> bytes:
            return msgspec.msgpack.encode(page) if op == _JOURNAL else self._read(op, data)

        result = Replay(self._offer, self._definition, stored, read, loop).run(self._patience)
        if result.changes is not None:
            page.path.changes = result.changes
            time.sleep(result.pause)
            result = Replay(self._offer, self._definition, stored, read, loop).run(self._patience)
        # Only the wait that gets a value knows its type, and the replay may have ended before that wait.
        queued = [name for name, signal_id in details.signals if (name, signal_id) not in result.signals]
        if queued and not (result.error or result.unchecked):
            result = Result(unchecked=f"it has a value of the signal {queued[0]!r} that its replay has not used")
        return None if (result.error or result.unchecked) and self._details(call) is None else result
