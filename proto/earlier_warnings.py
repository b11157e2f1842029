"""Derives facts from the warning texts of nodes before 0.9.0.

No other module reads the text of a warning. The patterns describe released versions, so they never change.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from coterie.proto import warning_kinds
from coterie.proto.status_warnings import CLUSTER, HIDDEN, WORK, Facts, StatusWarning

_REPORTER: Final = re.compile(r"(\S+|[^:;]+?) reports: ")  # an id may contain spaces
_ABOUT_WORK: Final = re.compile(
    r"(?:\S+ reports: )?(?:task ['\"]|tasks(?::| (?!is a learner|reports:|can't reach))|jobs: |actors: |the actor ['\"]"
    r"|the (?:task queue|maps are|job|limit of|store|open groups) |(?:no process runs|the last .{3,20} of) the job )"
)
_MORE: Final = re.compile(r"(?:\S+ reports: |tasks: |jobs: |actors: )(\d[\d,]{0,11}) more warnings")
# Only the kinds that some reader tells apart.
_KINDS: Final = {
    warning_kinds.NODE_RESTARTED: re.compile(r"(?:(?:\S+|[^:;]+) reports: )?the node .+ has restarted because its process "),
    warning_kinds.NO_QUORUM: re.compile("no quorum"),
    warning_kinds.NO_LEADER: re.compile("no leader is known"),
    warning_kinds.VOTERS_SILENT: re.compile("voters that do not answer"),
    warning_kinds.STATUS_LACKS_TASKS: re.compile("this status is incomplete.*tasks"),
    warning_kinds.STATUS_INCOMPLETE: re.compile("this status is incomplete"),
    warning_kinds.TASKS_FAILED: re.compile(r"(the )?tasks? .*: [\d,]+ (messages? )?failed for good"),
}
# The errors of an actor, of a handler, and of a part of the node that has ended. Each with its replacement.
_PRIVATE: Final = (
    (re.compile("(?<=; its error: ).*", re.DOTALL), HIDDEN),
    (re.compile(r"(the handler (?:fails|takes no commands)|handle_\w+ fails)(.*?): .*", re.DOTALL), rf"\1\2: {HIDDEN}"),
    (re.compile(r"( crashed| ended) \((\w+): .*\)", re.DOTALL), rf"\1 (\2: {HIDDEN})"),
)


def received(texts: Sequence[str], facts: Sequence[Facts]) -> list[StatusWarning]:
    """Return the warnings of a node, which sends facts for all texts or none."""
    if len(facts) == len(texts):
        return list(map(StatusWarning, texts, facts))
    return list(map(with_facts, texts))


def with_facts(text: str) -> StatusWarning:
    """Return a warning unchanged, and derive the facts of a plain text."""
    if isinstance(text, StatusWarning):
        return text
    kind = next((kind for kind, pattern in _KINDS.items() if pattern.match(text)), warning_kinds.EARLIER)
    public = text
    for pattern, replacement in _PRIVATE:
        public = pattern.sub(replacement, public)
    reporter = _REPORTER.match(text)
    more = _MORE.match(text)
    facts = Facts(
        code=kind.code,
        scope=WORK if _ABOUT_WORK.match(text) else CLUSTER,
        severity=kind.severity,
        text=public,
        detail="" if public == text else text,
        reporter=reporter[1] if reporter else "",
        stands_for=int(more[1].replace(",", "")) if more else 1,
    )
    return StatusWarning(text, facts)
