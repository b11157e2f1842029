"""The gRPC client of the command, for `--mgmt-proto grpc`.

It returns the same documents as the HTTP client. It sends requests as JSON, because nodes of go-cluster understand only JSON.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Protocol

from coterie.actors.errors import AccessDenied, CoterieError, NotLeader, Unreachable, VersionMismatch
from coterie.actors.management.client import NodeClient
from coterie.actors.management.requests import OPERATIONS, status_document
from coterie.actors.messages import Apply, DeleteTopics, Join, Leave, Publish, Read, Retention, SetRetention, TransferLeadership, Write
from coterie.actors.runtime import LightFuture
from coterie.cli.addresses import Address, format_address
from coterie.cli.output import REFUSED, CommandError, Document, NoAnswer
from coterie.transport.grpc_client import ChannelPool
from coterie.transport.tls import Tls


class CallSettings(Protocol):
    """The part of `client.Target` that a call needs."""

    @property
    def tls(self) -> Tls | None: ...

    @property
    def timeout(self) -> float: ...

    @property
    def data_dir(self) -> str: ...

    def token_for(self, addr: Address, /) -> str: ...


@contextlib.contextmanager
def _client(target: CallSettings, addr: Address) -> Iterator[NodeClient]:
    pool = ChannelPool(tls=target.tls)
    try:
        yield NodeClient(pool, forwarded=False, as_json=True, token=target.token_for(addr), data_dir=target.data_dir)
    except AccessDenied as error:
        raise CommandError(str(error), REFUSED) from None
    finally:
        pool.close()


def status(target: CallSettings, addr: Address) -> Document:
    """Fetch the status, as the same document as GET /status returns.

    Raises CommandError, NoAnswer.
    """
    with _client(target, addr) as client:
        try:
            return status_document(client.status(format_address(addr), target.timeout).get(timeout=target.timeout + 1))
        except AccessDenied:
            raise
        except CoterieError as error:
            raise NoAnswer(str(error), sent=True) from None


def post(target: CallSettings, addr: Address, operation: str, body: Document) -> Document:
    """Run an operation of the management API.

    The answer may be a refusal. Raises CommandError, NoAnswer.
    """
    kind = OPERATIONS[operation]
    with _client(target, addr) as client:
        try:
            message = kind.parse(body)
            try:
                return kind.answer(_send(client, format_address(addr), message, target.timeout).get(timeout=target.timeout + 1))
            except VersionMismatch:
                if not isinstance(message, Publish) or message != Publish(message.topic, message.data):
                    raise
                # A node of go-cluster does not support message ids, headers and acks, and does not return the position of the record.
                client.publish(format_address(addr), message.topic, message.data, target.timeout).get(timeout=target.timeout + 1)
                return {"topic": message.topic}
        except AccessDenied:
            raise
        except Unreachable as error:
            raise NoAnswer(str(error), sent=False) from None
        except CoterieError as error:
            refusal = kind.refuse(error)
            if isinstance(error, NotLeader) and "leader" in refusal:
                refusal["leader"] = _grpc_address(client, format_address(addr), error, target.timeout)
            return refusal


def _send(client: NodeClient, addr: str, message: Any, timeout: float) -> LightFuture:
    match message:
        case Join():
            return client.join(addr, message.id, message.raft_addr, timeout)
        case Leave():
            return client.leave(addr, message.id, timeout)
        case TransferLeadership():
            return client.transfer(addr, message.id, timeout)
        case DeleteTopics():
            return client.change_topics(addr, message.topics, Retention(""), timeout)
        case SetRetention():
            return client.change_topics(addr, (), message.retention, timeout)
        case Write():
            return client.write(addr, message.op, message.data, timeout)
        case Read():
            return client.read_at(addr, message.op, message.data, message.consistency or "", timeout)
        case Apply():
            return client.apply(addr, message.op, message.data, message.session, message.number, timeout)
        case Publish():
            return client.publish_at(
                addr, message.topic, message.data, timeout, message.message_id or "", message.headers or {}, message.acks
            )
    raise AssertionError(f"no gRPC call for {message!r}")


def _grpc_address(client: NodeClient, asked: str, refused: NotLeader, timeout: float) -> str:
    """Return the leader's gRPC address.

    The address in `refused` may be the address of the leader's HTTP server.
    """
    try:
        status = client.status(asked, timeout).get(timeout=timeout + 1)
    except CoterieError:
        return str(refused.leader_addr)
    return str(next((m.meta["grpc"] for m in status.members if m.id == refused.leader_id and "grpc" in m.meta), refused.leader_addr))
