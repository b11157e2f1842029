"""The routes that retry and skip the records of functions and handlers.

Both store an order in the shared state, which every node then carries out (`node.delivery.orders`).
The route in `position_routes` shares their checks and their audit line.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import msgpack

from coterie.actors.buffer.contract import Gap, ReplicationBuffer
from coterie.actors.buffer.messages import StoreNow
from coterie.actors.buffer.reader import Reader, refuse_gap
from coterie.actors.delivery.dead_letters import letter_for
from coterie.actors.delivery.messages import FindHandlers, ForgetHandler, FoundHandler
from coterie.actors.errors import DiskFull, InvalidRequest
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, parse_object
from coterie.actors.management.shown_letters import MAX_SEQ
from coterie.actors.messages import Publish
from coterie.actors.messages.requests import Operate
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.replication.publish_checks import check_timeout, check_topic
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.procedures import Procedure
from coterie.node.operations.actors_api import text_of
from coterie.node.operations.audit import log_order
from coterie.node.operations.position_routes import FORGET, forget, position_in
from coterie.proto.packing import pack
from coterie.proto.untrusted import dump_json, shown
from coterie.state.codec import decode_result
from coterie.state.commands import Refused
from coterie.state.durable.replies import decode_actor
from coterie.state.messages import StateCommand, StateRead, request
from coterie.state.positions import BEGUN, NEXT, PREFIX, number
from coterie.state.record_orders import ORDERS, Order

RETRY: Final = "retry-records"
SKIP: Final = "skip-record"
ROUTES: Final = (RETRY, SKIP, FORGET)


class RecordRoutes(NamedTuple):
    """Carries out the `ROUTES` on one node.

    Attributes:
        letter_topic: The dead-letter topic.
        state, publish, delivery, writer: Send a request to the shared state, the publisher, the `Delivery` actor and the buffer writer.
    """

    node: str
    letter_topic: str
    buffer: ReplicationBuffer
    state: Callable[[StateCommand | StateRead], LightFuture]
    publish: Callable[[Publish], LightFuture]
    delivery: Callable[[FindHandlers | ForgetHandler], LightFuture]
    writer: Callable[[StoreNow], LightFuture]

    def operate(self, message: Operate) -> Procedure[bytes]:
        """Carry out a request, and log it."""
        if not isinstance(message.fields, bytes):
            raise InvalidRequest("fields: give a JSON object as bytes")
        timeout = None if message.timeout is None else check_timeout(message.timeout, 0.0)
        document = parse_object(message.fields)
        if message.route == FORGET:
            name = position_in(document)
            order = Order(name, None)  # The order only names the position in the log.
            steps = forget(name, self.state, self.delivery, timeout)
        else:
            order = _order_in(document, is_skip=message.route == SKIP)
            steps = (self._skip if order.seq else self._retry)(order, timeout)
        try:
            answer = yield from steps
        except Exception as error:
            # The failed request is logged, because it may have taken effect.
            log_order(self.node, message, order, {"error": str(error)})
            raise
        log_order(self.node, message, order, answer)
        return dump_json(answer)

    def _retry(self, order: Order, timeout: float | None) -> Procedure[Document]:
        yield from self._store(order, timeout)
        return {"accepted": True}

    def _skip(self, order: Order, timeout: float | None) -> Procedure[Document]:
        if (yield from self._get(ORDERS, order.command().key, timeout)) is not None:
            return {"accepted": True, "letter": None}
        name = order.name or ""
        topic = order.topic or ""
        handler = yield from self._find_handler(name, topic, order.seq, timeout)
        letter = None
        # The letter comes first, so that no failure between the two requests loses the record. A letter gets no further letter.
        if topic != self.letter_topic:
            publish = self._letter(name, topic, order.seq, handler)
            try:
                letter = (yield self.publish(publish)).seq
            except DiskFull as error:  # The stuck record may hold the records that fill the disk.
                if not may_use_reserve(error):
                    raise
                publish.uses_reserve = True
                letter = (yield self.publish(publish)).seq
        yield from self._store(order, timeout)
        return {"accepted": True, "letter": letter}

    def _find_handler(self, name: str, topic: str, seq: int, timeout: float | None) -> Procedure[FoundHandler]:
        """Return what this node knows of a handler that can skip. Raises InvalidRequest."""
        yield self.writer(StoreNow())  # A new record may be only in memory.
        if not 0 < seq < self.buffer.state(topic).next_seq:
            raise InvalidRequest(f"seq={seq}: {topic!r} has no such record on {self.node}; give the number that the status shows")
        handlers: dict[str, FoundHandler] = yield self.delivery(FindHandlers(topic, seq))
        if name and (yield from self._get(PREFIX + name, BEGUN, timeout)) is not None:
            if decode_actor((yield self.state(StateRead("actor", pack([name]), timeout))))[0] is not None:
                raise InvalidRequest(f"name={name!r} is a class of actors; use `coterie actors skip`")
            if number((yield from self._get(PREFIX + name, NEXT + topic, timeout))) > seq:
                raise InvalidRequest(f"seq={seq}: {name!r} is already past this record, so nothing was skipped; look at the status again")
        elif name not in handlers:
            wanted = f"function or handler {name!r}" if name else "main handler"
            others = ", ".join(repr(each) for each in sorted(handlers) if each)
            remedy = f"name one of {others}, or ask" if others else "ask"
            raise InvalidRequest(f"{self.node} has no {wanted} for {topic!r}; {remedy} the node that the warning names")
        return handlers.get(name, FoundHandler())

    def _letter(self, name: str, topic: str, seq: int, handler: FoundHandler) -> Publish:
        try:
            batches = Reader(self.buffer, topic, seq, refuse_gap).batches(1)
        except Gap:
            batches = []
        if not batches or batches[0].first_seq > seq:
            raise InvalidRequest(f"seq={seq}: {self.node} no longer has this record of {topic!r}; ask the node that the warning names")
        reason = f"an operator has skipped the record, after {handler.error}" if handler.error else "an operator has skipped the record"
        return letter_for(self.letter_topic, batches[0], seq, self.node, name, handler.failures, reason)

    def _get(self, name: str, key: str, timeout: float | None) -> Procedure[bytes | None]:
        entry = msgpack.unpackb((yield self.state(StateRead("get", pack((name, key)), timeout))))
        return entry[0] if entry else None

    def _store(self, order: Order, timeout: float | None) -> Procedure[None]:
        command = request(order.command(), timeout)
        command.continues = True  # The order lets accepted work continue, so it may use the disks' reserve.
        result = decode_result((yield self.state(command)).result)
        if isinstance(result, Refused):
            raise InvalidRequest(result.text)


def _order_in(document: Document, is_skip: bool) -> Order:
    names = ("topic", "name", "seq") if is_skip else ("topic", "name")
    fields = named(*names)(lambda fields: fields)(document)
    name = None if fields.get("name") is None else text_of(fields, "name")
    topic = fields.get("topic")
    if is_skip or topic is not None:
        check_topic(topic)
    if not is_skip:
        return Order(name, topic)
    seq = fields.get("seq")
    if type(seq) is not int or not 1 <= seq <= MAX_SEQ:
        raise InvalidRequest(f"seq={shown(seq)}: give the number of the record, which the status shows")
    return Order(name or "", topic, seq)
