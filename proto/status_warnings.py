"""The form of a status warning. `warning_kinds` declares the kinds.

The text of a warning is for people. Exit codes, notices, the role `read` and the status page decide by its `Facts`.
The command imports this module, so it uses only the standard library.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

HIDDEN: Final = "shown to callers with the role operate, and in the log of the node"

CLUSTER: Final = "cluster"  # nodes, disks, clocks and handlers. A deploy waits until the warning ends
WORK: Final = "work"  # the application's work and data. Replacing a node neither mends nor worsens those

WARNING: Final = "warning"
NOTICE: Final = "notice"  # a past event that leaves nothing to wait for. It changes no exit code


class Facts(NamedTuple):
    """The fields of `WarningRecord`, which describes them."""

    code: str
    scope: str
    severity: str
    text: str
    detail: str = ""
    reporter: str = ""
    stands_for: int = 1


class StatusWarning(str):
    """The whole text of a warning, with its facts. Call a `Kind` to make one.

    Formatting or joining warnings gives a plain string, which mypy refuses as a warning. Use `wrapped` instead.
    """

    __slots__ = ("facts",)
    facts: Facts

    def __new__(cls, text: str, facts: Facts) -> StatusWarning:
        warning = super().__new__(cls, text)
        warning.facts = facts
        return warning

    def __reduce__(self) -> tuple[type[StatusWarning], tuple[str, Facts]]:
        return StatusWarning, (str(self), self.facts)

    def wrapped(self, before: str = "", after: str = "") -> StatusWarning:
        """Return the warning with more public text around it."""
        return StatusWarning(before + self + after, self.facts._replace(text=before + self.facts.text + after))

    def reported_by(self, member: str) -> StatusWarning:
        """Return a member's warning as the leader shows it."""
        warning = self.wrapped(f"{member} reports: ")
        return StatusWarning(warning, warning.facts._replace(reporter=member))

    def public(self) -> StatusWarning:
        """Return the warning without its private detail."""
        return StatusWarning(self.facts.text, self.facts._replace(detail=""))


@dataclass(frozen=True)
class Kind:
    """Declares a kind of warning.

    Attributes:
        code: Its name in the status. Scripts rely on it, so it never changes.
        meaning, remedy: Markdown for docs/reference/warnings.md.
    """

    code: str
    scope: Literal["cluster", "work"]
    severity: Literal["warning", "notice"]
    meaning: str
    remedy: str

    def __call__(self, text: str, *, detail: str | None = None, stands_for: int = 1) -> StatusWarning:
        """Return a warning of this kind. An empty one means that nothing is wrong.

        Args:
            text: The role `read` sees it, so it must not quote the application's data or exceptions.
            detail: The private rest of the text. The role `read` sees `HIDDEN` in its place.
            stands_for: The number of warnings that were left out for this one.
        """
        public = text if detail is None else text + HIDDEN
        facts = Facts(self.code, self.scope, self.severity, public, detail or "", stands_for=stands_for)
        return StatusWarning(text + (detail or ""), facts)


NO_WARNING: Final = StatusWarning("", Facts("", CLUSTER, WARNING, ""))
