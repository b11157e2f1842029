"""A container with a real systemd, on its own network.

It boots from a copy of this machine's files.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from tests.support.processes.commands import ROOT
from tests.support.waiting import eventually

BOOT_TIMEOUT: Final = 60.0
SOURCE: Final = "/srv/coterie"  # a copy of the repository on the machine
PYTHON: Final = "/opt/python"  # The machine has our own Python here, since that of its system may be too old.
# All files that the container writes are in memory and disappear with its mounts.
BOOT: Final = f"""
top=$1 repository=$2 wheels=$3
shift 3
mount -t tmpfs -o mode=755 coterie "$top"
mkdir "$top/upper" "$top/work" "$top/root" "$top/source"
mount -t overlay coterie -o "lowerdir=/,upperdir=$top/upper,workdir=$top/work" "$top/root"
exec systemd-nspawn --quiet --directory="$top/root" --overlay="$repository:$top/source:{SOURCE}" --bind-ro="$wheels:/wheels" --boot \
  --private-network --register=no --link-journal=no --settings=no --console=pipe --resolv-conf=off "$@" -- systemd.unit=basic.target
"""
ENVIRONMENT: Final = {
    "PATH": f"{PYTHON}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": "/wheels",
}


def missing_requirement() -> str:
    """Return why no container can boot here, or "" if one can."""
    if os.geteuid() != 0:
        return "booting a container needs root"
    missing = [name for name in ("systemd-nspawn", "dbus-daemon", "cron") if shutil.which(name) is None]
    return f"{', '.join(missing)}: not installed (Debian's packages systemd-container, dbus and cron)" if missing else ""


def download_wheels(folder: Path, *requirements: str) -> Path:
    """Return a directory with the packages that coterie and `requirements` need."""
    subprocess.run([sys.executable, "-m", "venv", folder / "python"], check=True)
    download = [folder / "python/bin/pip", "download", "--quiet", "--dest", folder / "wheels"]
    subprocess.run([*download, ROOT, "setuptools>=77", *requirements], check=True)
    return folder / "wheels"


class Booted:
    """The running container, as a context manager.

    Args:
        top: An empty directory, for its files.
        wheels: A directory of Python packages, from which `pip` installs on the machine.
    """

    def __init__(self, top: Path, wheels: Path) -> None:
        self._top, self._wheels = top, wheels
        self._init = 0

    def __enter__(self) -> Booted:
        console = self._top.with_suffix(".log")
        # without systemd on the host, nothing could create a scope
        options = [] if Path("/run/systemd/system").exists() else ["--keep-unit"]
        options.append(f"--bind-ro={sys.base_prefix}:{PYTHON}")
        command = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", BOOT, "boot"]
        with console.open("wb") as log:
            self._nspawn = subprocess.Popen(
                [*command, str(self._top), str(ROOT), str(self._wheels), *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            eventually(self._has_booted, "the machine has booted", within=BOOT_TIMEOUT)
        except AssertionError as error:
            self.__exit__()
            raise AssertionError(f"{error}\n{console.read_text()}") from None
        return self

    def __exit__(self, *_: object) -> None:
        if self._init:
            os.kill(self._init, signal.SIGKILL)
        self._nspawn.kill()
        self._nspawn.wait(10)

    def run(self, command: str, timeout: float = 60) -> str:
        """Run a shell command as root, and return its output.

        It runs in the copy of the repository. Raises AssertionError if it fails.
        """
        ran = subprocess.run(self._inside("sh", "-c", command), capture_output=True, text=True, timeout=timeout, check=False)
        assert ran.returncode == 0, f"$ {command}\n{ran.stdout}{ran.stderr}"
        return ran.stdout

    def _inside(self, *words: str) -> list[str]:
        environment = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
        namespaces = ("--mount", "--pid", "--net", "--ipc", "--uts", "--cgroup")
        return ["nsenter", f"--target={self._init}", *namespaces, "env", "-i", "-C", SOURCE, *environment, *words]

    def _has_booted(self) -> bool:
        assert self._nspawn.poll() is None, "systemd-nspawn has ended"
        children = Path(f"/proc/{self._nspawn.pid}/task/{self._nspawn.pid}/children").read_text().split()
        if not children:
            return False
        self._init = int(children[0])
        state = subprocess.run(self._inside("systemctl", "is-system-running"), capture_output=True, text=True, check=False).stdout.strip()
        return state in ("running", "degraded")
