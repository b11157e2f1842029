"""Reads the keys for `actor_keys` and `count_actor_keys`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.durable.caller.sending import is_declared
from coterie.durable.encoding.names import check_actor_name, check_key
from coterie.durable.hints import Key
from coterie.proto.packing import pack
from coterie.sdk.link import Link, first_call
from coterie.state.durable.key_queries import MAX_PAGE, LabelledKeys, LabelQuery, decode_key_page, decode_labelled_keys
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.shown import check_labels
from coterie.state.messages import StateRead

if TYPE_CHECKING:
    from uuid import UUID


class KeyPages:
    """Reads the stored keys of a class, one page after the other."""

    def __init__(
        self,
        link: Callable[[], Link],
        name: str | int | UUID,
        prefix: str,
        labels: Mapping[str, str] | None,
        after: Key | None,
        timeout: float,
    ) -> None:
        given: object = prefix
        if not isinstance(given, str):
            raise InvalidRequest(f"the prefix is a {type(given).__name__}; give text")
        self._link = link
        self._name = check_actor_name(name)
        self._prefix = check_key(prefix or None)
        self._labels = check_labels(labels)
        self._after = check_key(None if after == "" else after)
        self._timeout = timeout

    def _ask(self, op: str, data: bytes) -> LightFuture[bytes]:
        return first_call.within(self._timeout, self._link).ask(StateRead(op, data, self._timeout), block=False)

    def _is_declared(self) -> bool:
        return is_declared(self._link(), self._name)

    def _read(self, after: str) -> LightFuture[bytes]:
        if self._labels:
            return self._ask("labelled_keys", pack(LabelQuery(self._name, self._labels, self._prefix, after)))
        return self._ask("key_page", pack((self._name, self._prefix, after, MAX_PAGE, "stored", False)))

    def _keys_in(self, answer: bytes) -> tuple[list[str], str | None]:
        """Return the keys of a page, and the `after` of the next one, if there is one."""
        if self._labels:
            page = decode_labelled_keys(answer)
        else:
            reports, after, refusal = decode_key_page(answer)
            page = LabelledKeys([each.head.key for each in reports if each.head is not None], after, refusal)
        if page.refusal and not (page.refusal == unknown_actor(self._name) and self._is_declared()):
            raise InvalidRequest(page.refusal)
        return page.keys, page.next or None

    def __iter__(self) -> Iterator[str]:
        after: str | None = self._after
        while after is not None:
            keys, after = self._keys_in(self._read(after).get())
            yield from keys

    async def __aiter__(self) -> AsyncIterator[str]:
        after: str | None = self._after
        while after is not None:
            keys, after = self._keys_in(await self._read(after))
            for key in keys:
                yield key
