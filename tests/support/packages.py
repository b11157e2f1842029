"""Installs packages that can't share the environment of the tests."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def installed(directory: Path, *requirements: str) -> dict[str, str]:
    """Install packages apart from the others, and return the variable with which a program prefers them."""
    target = directory / "packages"
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target", target, *requirements]
    subprocess.run(command, check=True)
    return {"PYTHONPATH": os.pathsep.join(map(str, (target, ROOT)))}
