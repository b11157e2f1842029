"""Small disks that fill up, hang or fail, in a mount namespace.

They disappear with its process.

Start a process with `Mounts.prefix` in front of its command to let it see the disks. `Tmpfs` fills up soon and can be enlarged.
`Ext4` is a real file system on a loop device. Frozen, it blocks every write in the kernel, like a disk that does not answer.
After an error it is read-only, like a disk with bad sectors.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

TOOLS: Final = ("unshare", "nsenter", "mount", "umount", "mkfs.ext4", "fsfreeze", "findmnt", "e2fsck")


def missing_requirement() -> str:
    """Return why this machine cannot have such disks, or "" if it can."""
    if os.geteuid() != 0:
        return "mounting disks needs root"
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        return f"{missing[0]} is not installed"
    tried = subprocess.run(["unshare", "-m", "mount", "-t", "tmpfs", "none", "/mnt"], capture_output=True, text=True, check=False)
    return f"nothing can be mounted here: {tried.stderr.strip()}" if tried.returncode else ""


def _run(*words: str) -> str:
    ran = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode == 0, f"{' '.join(words)}: {ran.stderr}"
    return ran.stdout.strip()


class Mounts:
    """A mount namespace.

    It thaws its disks at the end: a process that writes to a frozen one cannot be killed.
    """

    def __enter__(self) -> Mounts:
        command = ["unshare", "-m", "--propagation", "private", sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()"]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._holder.stdout is not None and self._holder.stdout.readline(), "the namespace is not there"
        # nsenter changes the working directory to the namespace's root; change it back.
        self.prefix = ("nsenter", "-t", str(self._holder.pid), "-m", "sh", "-c", f'cd {Path.cwd()} && exec "$@"', "sh")
        self._frozen: list[Ext4] = []
        return self

    def __exit__(self, *_: object) -> None:
        for disk in list(self._frozen):
            disk.thaw()
        for pipe in (self._holder.stdin, self._holder.stdout):
            assert pipe is not None
            with contextlib.suppress(OSError):
                pipe.close()
        self._holder.wait(20)

    def run(self, *words: str) -> str:
        return _run(*self.prefix, *words)


class Tmpfs:
    """A file system in memory. `size` is an option of mount, such as "48m"."""

    def __init__(self, mounts: Mounts, path: Path, size: str) -> None:
        self._mounts, self.path = mounts, path
        path.mkdir(parents=True)
        mounts.run("mount", "-t", "tmpfs", "-o", f"size={size},mode=0700", "none", str(path))

    def fill(self, name: str, leave: int = 0) -> None:
        """Write a file that takes all free space except `leave` bytes."""
        append = 'dd if=/dev/zero bs=$0 oflag=append conv=notrunc of="$1" 2>&1 | grep -q "No space left"'
        for block in ("64k", "4k"):
            self._mounts.run("sh", "-c", append, block, str(self.path / name))
        self._mounts.run("truncate", "-s", f"-{leave}", str(self.path / name))

    def enlarge(self, size: str) -> None:
        self._mounts.run("mount", "-o", f"remount,size={size}", str(self.path))


class Ext4:
    """A file system whose image is the file beside `path`."""

    def __init__(self, mounts: Mounts, path: Path, megabytes: int = 96) -> None:
        self._mounts, self.path = mounts, path
        self._image = path.with_name(path.name + ".image")
        path.mkdir(parents=True)
        with self._image.open("wb") as image:
            image.truncate(megabytes << 20)
        _run("mkfs.ext4", "-q", str(self._image))
        self._mount()

    def _mount(self) -> None:
        self._mounts.run("mount", "-o", "loop,errors=remount-ro", str(self._image), str(self.path))

    def freeze(self) -> None:
        self._mounts.run("fsfreeze", "-f", str(self.path))
        self._mounts._frozen.append(self)

    def thaw(self) -> None:
        self._mounts._frozen.remove(self)
        self._mounts.run("fsfreeze", "-u", str(self.path))

    def fail(self) -> None:
        """Trigger a file system error, after which the disk is read-only."""
        device = Path(self._mounts.run("findmnt", "-no", "SOURCE", str(self.path))).name
        Path(f"/sys/fs/ext4/{device}/trigger_fs_error").write_text("1")

    def repair(self) -> None:
        """Unmount the disk, repair it, and mount it again; no process may use it."""
        self._mounts.run("umount", str(self.path))
        subprocess.run(["e2fsck", "-p", str(self._image)], capture_output=True, check=False, timeout=60)
        self._mount()
