"""Warns if an interactive shell shares work with other processes.

A shell stays open while the code changes, and then runs its share with the old code. Other programs start no thread here.
"""

from __future__ import annotations

import contextlib
import sys
from typing import Final, Literal

import pykka

from coterie.actors.errors import CoterieError
from coterie.actors.host_process import forks
from coterie.actors.messages import Status
from coterie.sdk.link import Link
from coterie.transport.logs import Log

LOG: Final = Log("coterie.functions")
EVERY: Final = 0.5  # This many seconds pass between two reads of the status.
MAX_NAMED: Final = 3

Kind = Literal["actor", "function", "task", "job"]


def is_shell() -> bool:
    """Return whether this process has a prompt, or is about to show one."""
    if hasattr(sys, "ps1") or sys.flags.interactive:
        return True
    # Django's shell imports the project before it shows a prompt.
    if "django.core.management" in sys.modules and sys.argv[1:2] in (["shell"], ["shell_plus"]):
        return True
    if "flask.cli" in sys.modules and sys.argv[-1:] == ["shell"]:  # Flask's shell also imports the application first.
        return True
    get_ipython = getattr(sys.modules.get("IPython"), "get_ipython", None)  # This check finds Jupyter's kernel too.
    return get_ipython is not None and get_ipython() is not None


class ShellWatch:
    """Warns once for one link."""

    def __init__(self) -> None:
        self._offered: dict[tuple[Kind, str], None] = {}
        self._has_started = False

    def add(self, link: Link, kind: Kind, name: str) -> None:
        """Note that this process takes some work."""
        self._offered[kind, name] = None
        if not self._has_started and is_shell():
            self._has_started = True
            forks.own_thread("coterie/shell", lambda: self._watch(link)).start()

    def _watch(self, link: Link) -> None:
        before: set[str] = set()
        while not link.ended.done:
            shared = self._shared(link)
            if lasting := sorted(shared & before):  # Two reads must agree, because a process that has just ended may still be listed.
                LOG.warning(
                    "this shell is a worker beside other processes, and runs %s%s with the code that it has imported, even after that "
                    "code changes; start the shell with COTERIE_WORKER=false, or pass worker=False, and don't call register() in it",
                    ", ".join(lasting[:MAX_NAMED]),
                    f" and {len(lasting) - MAX_NAMED} more" if len(lasting) > MAX_NAMED else "",
                )
                return
            before = shared
            with contextlib.suppress(pykka.Timeout):
                link.ended.get(timeout=EVERY)

    def _shared(self, link: Link) -> set[str]:
        try:
            status = link.ask(Status(local=True))
        except CoterieError, pykka.ActorDeadError, pykka.Timeout:
            return set()
        receivers = {each.name: each.processes for each in status.actors or ()}
        processes = {
            "actor": receivers,
            "function": receivers,
            "task": {each.name: each.workers for each in status.tasks},
            "job": {each.name: each.processes for each in status.jobs},
        }
        return {f"the {kind} {name!r}" for kind, name in tuple(self._offered) if processes[kind].get(name, 0) > 1}
