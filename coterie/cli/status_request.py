"""Asks a node for its status, over HTTP or gRPC."""

from __future__ import annotations

from coterie.cli.addresses import Address, format_address
from coterie.cli.client import Target, request
from coterie.cli.output import Document, NoAnswer


def fetch_status(target: Target) -> Document:
    """Fetch the status, as GET /status returns it. Raises CommandError, NoAnswer."""

    def ask(addr: Address) -> Document:
        if target.grpc:
            from coterie.cli import grpc

            return grpc.status(target, addr)
        document = request(target, addr, "GET", "/status")
        if not isinstance(document.get("Healthy"), bool):
            raise NoAnswer(
                f"{format_address(addr)}: {document.get('error') or 'the answer is not a status; check that this is a management address'}",
                sent=True,
            )
        return document

    return target.first_answer(ask, repeatable=True)
