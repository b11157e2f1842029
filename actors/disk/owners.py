"""Decides which Unix user may run the node of a data directory.

A node's files are private, so a single file of root can lock the service out. This module imports no LMDB, so the application's process may
use it.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shlex
import stat
from pathlib import Path
from typing import Final

from coterie.actors.disk.platform_files import is_of_platform
from coterie.actors.errors import StorageError
from coterie.transport.logs import Log

LOG: Final = Log("coterie.disk")
ROOT: Final = 0


def refuse_shared(directory: Path, setting: str = "data_dir", trusted: int = ROOT) -> None:
    """Raise StorageError if other users can change the directory.

    They could place a log there, or links that the node follows.

    Root or the user `trusted` may own the directory. For the top directory of a mounted volume we only warn. Its provider sets the owner
    and the mode, and inside a container nobody else can reach it.
    """
    found = directory.stat()
    here, me, path = f"{setting}={str(directory)!r}", os.geteuid(), shlex.quote(str(directory))
    if found.st_uid not in (me, ROOT, trusted):
        wrong = f"the directory belongs to {describe_user(found.st_uid)}, but this process runs as {describe_user(me)}"
        remedy = f"run this as {describe_user(found.st_uid)}"
        if me != ROOT:  # Root gets no such advice, since it would take the directory from the service.
            remedy += f". Only if no service of that user needs the directory, and you trust its files, run `chown -R {me} {path}`"
    elif found.st_mode & stat.S_IWOTH:
        wrong, remedy = "every user of this machine can write there", f"run `chmod o-w {path}`"
    elif found.st_mode & stat.S_IWGRP and found.st_gid not in (os.getegid(), *os.getgroups()):
        wrong = f"the group {found.st_gid} can write there, but this process is not in that group"
        remedy = f"run `chmod g-w {path}`. But if the service needs that group, run this as the service's user"
    else:
        return
    if not directory.is_mount():
        raise StorageError(f"{here}: {wrong}. To fix this, {remedy}")
    LOG.warning("%s: %s; accepted, because the directory is a mounted volume. If the machine has other users: %s", here, wrong, remedy)


def refuse_creation_by_root(directory: Path) -> None:
    """Raise StorageError if root would create the directory in a user's folder.

    That user probably runs the service. Not so on a volume, or without an account: a container of root sees its host's owners there.
    """
    if os.geteuid() != ROOT or directory.exists():
        return
    parent = nearest_visible(directory)
    owner = parent.stat().st_uid
    on_volume = any(each.is_mount() and each.stat().st_uid == owner for each in (parent, *parent.parents))
    if owner != ROOT and _name(owner) and not on_volume:
        user = describe_user(owner)
        raise StorageError(
            f"data_dir={str(directory)!r}: does not exist yet, and if root created it, {user} could not use it, who owns {str(parent)!r}. "
            f"Start the service first, or run this as {user}. If the service runs as root, create the directory yourself"
        )


def give_back(directory: Path) -> None:
    """If running as root, give root's files to the user whose node this is."""
    if os.geteuid() != ROOT:
        return
    with contextlib.suppress(OSError):  # Some volumes have fixed owners.
        owner = (directory / "node.json").lstat()
        if owner.st_uid == ROOT:
            owner = directory.stat()
        if owner.st_uid == ROOT:
            return
        # The walk uses descriptors, because the node's user can swap in links.
        for _, folders, files, parent in os.fwalk(directory.resolve()):
            folders[:] = [name for name in folders if not is_of_platform(name)]
            for name in (*folders, *files):
                with contextlib.suppress(FileNotFoundError):
                    if not is_of_platform(name) and os.lstat(name, dir_fd=parent).st_uid == ROOT:
                        os.chown(name, owner.st_uid, owner.st_gid, dir_fd=parent, follow_symlinks=False)


def nearest_visible(path: Path) -> Path:
    """Return `path`, or else its nearest parent that this user can see."""
    path = path.absolute()
    return next(filter(os.path.exists, (path, *path.parents)))


def describe_user(uid: int) -> str:
    return f"user {_name(uid) or uid}"


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # Containers have users without a name.
        return ""
