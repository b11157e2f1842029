"""The fixtures that several tests of the small programs share."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sim.programs.adopted import earlier_release


@pytest.fixture
def no_logs() -> Iterator[None]:
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return earlier_release(tmp_path_factory.mktemp("release"))
