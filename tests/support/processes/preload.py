"""Imports in a template what the product imports only when it needs it, so that no fork pays for it again."""

from __future__ import annotations

import contextlib
import importlib
from typing import Final

import coterie

SERVICE: Final = (
    "coterie.sdk.link.reference",
    "coterie.sdk.link.remote",
    "coterie.sdk.payloads",
    "coterie.service.runner",
    "coterie.topics.cluster_wide",
    "coterie.cli.tables",
)
NODE: Final = (
    "anyio._backends._asyncio",
    "coterie.node.process.client_port",
    "coterie.node.process.main",
    "coterie.cli.run",
    "coterie.transport.secret_authority",
    "coterie.transport.secret_gossip",
    "uvicorn.lifespan.off",
)


def preload(*, node: bool) -> None:
    for name in coterie.__all__:
        getattr(coterie, name)
    for module in (*SERVICE, *NODE) if node else SERVICE:
        with contextlib.suppress(ModuleNotFoundError):  # the upgrades run this with earlier versions too
            importlib.import_module(module)
