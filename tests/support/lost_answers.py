"""The ways in which the answer to a command gets lost."""

from __future__ import annotations

import signal

import pytest

from coterie import Indeterminate

LOST = Indeterminate("the connection ended before the answer")
BOTH_ENDS = pytest.mark.parametrize("end", [signal.SIGCONT, signal.SIGKILL], ids=["the node continues", "the node restarts"])
