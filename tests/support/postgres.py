"""A real PostgreSQL, as a fixture."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.ports import free_port


@pytest.fixture
def postgres():
    """Run PostgreSQL. Yields its port, and the code that restarts it."""
    programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not programs:
        pytest.skip("needs the Debian package postgresql")
    user, port = "nobody" if os.getuid() == 0 else None, free_port()  # PostgreSQL refuses to run as root
    with tempfile.TemporaryDirectory() as home:
        if user:
            shutil.chown(home, user)
        how = {"check": True, "cwd": home, "user": user, "stdout": subprocess.DEVNULL}
        control = [str(programs[-1] / "pg_ctl"), "-D", "pg", "-l", "log", "-w", "-o", f"-F -h 127.0.0.1 -p {port} -k {home}"]
        subprocess.run([programs[-1] / "initdb", "-D", "pg", "-U", "shop", "-A", "trust", "--no-sync"], **how)  # noqa: PLW1510
        subprocess.run([*control, "start"], **how)  # noqa: PLW1510
        try:
            yield port, f"__import__('subprocess').run({[*control, 'restart']!r}, **{how!r})"
        finally:
            subprocess.run([*control, "stop", "-m", "immediate"], **how)  # noqa: PLW1510
