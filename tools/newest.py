"""Installs our dependencies and the given packages into the Python of `make newest`.

`pip install -e .` would rewrite coterie.egg-info, which the tests that CI runs meanwhile may read.
"""

import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

if __name__ == "__main__":
    packages = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"] + sys.argv[1:]
    options = ["--quiet", "--disable-pip-version-check", "--no-compile"]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, *packages], check=True)
    Path(sysconfig.get_path("purelib"), "coterie.pth").write_text(f"{ROOT}\n")
