"""Finds out from the call stack which of Django's commands this process runs.

`sys.argv` would mislead, because any program may have an argument such as `test`. This module never imports Django.
"""

from __future__ import annotations

from typing import Final

from coterie.actors.host_process.frame_names import expect
from coterie.actors.host_process.frames import frames_of, variables_of

TESTS: Final = ("test", "testserver")
BUILDS: Final = ("collectstatic", "compress", "compilemessages")  # These commands run during the build of an image.


def runs_command(*commands: str) -> bool:
    """Return whether `manage.py` runs one of some commands, or loads the apps for it."""
    expect("django.core.management", "ManagementUtility.execute", "`manage.py test` may load apps with the real cluster", uses="self argv")
    utilities = (frame for frame in frames_of("django.core.management") if frame.f_code.co_qualname == "ManagementUtility.execute")
    callers = (variables_of(frame).get("self") for frame in utilities)
    return any(word in commands for caller in callers for word in getattr(caller, "argv", [])[1:2])
