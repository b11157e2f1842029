"""The commands with which operators act on jobs. `commands` encodes them.

Times are milliseconds since the epoch, on the clock of the sender.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coterie.proto.formats import FORMAT_5
from coterie.state.declarations import Effect, declare
from coterie.transport.tokens import Role

CHANGES: Final = ("run", "pause", "resume", "cancel", "abandon", "remove")  # see `ChangeJob`


@declare("change_job", since=FORMAT_5, role=Role.OPERATE, effect=Effect.MAINTAINS)
class ChangeJob(NamedTuple):
    """Carry out an operator's request for a job.

    Returns Done, with revision 0 if there was nothing to change. Returns Refused if the job is unknown or can't be changed like this.

    Attributes:
        change: One of these:
            run: Add a run that is due at `time`, even if the job is paused. It waits for a current run.
            pause: Begin no further runs, except those of `run`.
            resume: Continue with the due times after `time`.
            cancel: Drop the runs that wait, and ask the function of the current run to stop.
            abandon: Like `cancel`, but take the current run away from its process at once.
            remove: Forget a job that no process has registered.
    """

    job: str
    change: str
    time: int = 0


@declare("skip_missed_runs", since=FORMAT_5, role=Role.NODE, effect=Effect.MAINTAINS)
class SkipMissedRuns(NamedTuple):
    """Drop all unfinished runs, and the due times until each job is next registered.

    `coterie restore` appends this to the log. It has no time, because all servers that restore a backup must get the same log.
    """
