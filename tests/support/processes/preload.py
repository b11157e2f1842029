"""Imports in a template what the product imports only when it needs it, so that no fork pays for it again."""

from __future__ import annotations

import contextlib
import importlib
from pathlib import Path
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


def has_package(name: str) -> bool:
    """Return whether the imported version of coterie has this package directly below it.

    An import can't tell: for a package that an earlier release lacks, an editable installation supplies the one of this clone.
    """
    return Path(coterie.__file__).with_name(name).is_dir()


def preload(*, node: bool) -> None:
    for name in coterie.__all__:
        getattr(coterie, name)
    for module in (*SERVICE, *NODE) if node else SERVICE:
        top, package = module.split(".")[:2]
        if top == "coterie" and not has_package(package):
            continue
        with contextlib.suppress(ModuleNotFoundError):  # the upgrades run this with earlier versions too
            importlib.import_module(module)
