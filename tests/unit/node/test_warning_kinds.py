"""The kind of a warning decides about exit codes, notices and rights. Its text decides nothing."""

from __future__ import annotations

import json
import pickle

import pytest

from coterie import ClusterStatus, WarningRecord
from coterie.actors.management.access import shown_status
from coterie.actors.management.requests import parse_status, status_document, status_json
from coterie.actors.messages.status import with_warnings
from coterie.cli.cluster import topics_document
from coterie.cli.output import OK, REFUSED, status_code
from coterie.node.ipc import codec
from coterie.node.warnings import MOST_CHARACTERS, MemberWarnings
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import HIDDEN, Kind, StatusWarning
from coterie.proto.warning_kinds import KINDS
from coterie.transport.tokens import Role

WELL = ClusterStatus(True, 1, "n1", "", ())
ABOUT_WORK = (
    "task",
    "backlog_",
    "job_",
    "maps_",
    "store_",
    "limit_",
    "actor_",
    "function_letters",
    "more_of_work",
    "archive_differs",
    "too_many_failed_tasks",
    "records_held",
    "position_full",
)
# Each of these texts resembles that of another kind.
TEXTS = (
    "etwas stimmt nicht",
    "the job 'report' may hang",
    "the node n1 has restarted because its process 7 was killed",
    "the handler fails on 't': a public reason",
    "raft of n1 crashed (KeyError: public) and has stopped",
    "the actor 'a' can't start; its error: public",
    "this status is incomplete",
)


def status_of(*warnings: StatusWarning) -> ClusterStatus:
    """Return the status as a follower gets it from the leader."""
    return parse_status(json.loads(status_json(with_warnings(WELL, warnings))))


def reported(*warnings: StatusWarning) -> list[StatusWarning]:
    members = MemberWarnings()
    members.take("n2", warnings, False, 0.0)
    return members.warnings({"n2"}, (), 1.0)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.code)
def test_another_text_changes_no_exit_code_and_no_right(kind: Kind) -> None:
    is_notice = kind.code in ("node_restarted", "rows_unprotected", "archive_gap", "archive_forked")
    expected = (OK, OK) if is_notice else (REFUSED, OK) if kind.code.startswith(ABOUT_WORK) else (REFUSED, REFUSED)
    for text in TEXTS:
        warning = kind(f"{text} ", detail="hunter2").wrapped(after=".")
        for prefix, status in (("", status_of(warning)), ("n2 reports: ", status_of(*reported(warning)))):
            for role, detail in ((Role.READ, HIDDEN), (Role.OPERATE, "hunter2")):
                document = status_document(shown_status(status, role))
                assert (status_code(document), status_code(document, work=False)) == expected
                assert document["Notices" if is_notice else "Warnings"] == [f"{prefix}{text} {detail}."]
                assert ("hunter2" in json.dumps(document)) == (role is Role.OPERATE)
                assert ("Warnings" in topics_document(document)) == kind.code.startswith("status_")


def test_each_code_is_declared_once() -> None:
    assert len({kind.code for kind in KINDS}) == len(KINDS)


def test_a_detail_stays_private_when_a_member_cuts_its_warning() -> None:
    warning = warning_kinds.PART_ENDED("the thread t ended (KeyError: ", detail="hunter2" * MOST_CHARACTERS).wrapped(after=")")
    shown = shown_status(status_of(*reported(warning)), Role.READ)
    assert shown.warnings == (f"n2 reports: the thread t ended (KeyError: {HIDDEN})",)
    assert "hunter2" not in repr(shown)


def test_the_status_has_plain_texts_and_a_record_for_each() -> None:
    warnings = warning_kinds.NODE_RESTARTED("back"), *reported(warning_kinds.HANDLER_FAILS("it fails: ", detail="why"))
    status = with_warnings(WELL, warnings)
    assert status.warning_records == (
        WarningRecord("handler_fails", "cluster", "warning", f"n2 reports: it fails: {HIDDEN}", "why", "n2"),
        WarningRecord("node_restarted", "cluster", "notice", "back"),
    )
    assert {type(text) for text in (*status.warnings, *status.notices)} == {str}
    assert codec.decode(codec.encode(status)) == status
    assert pickle.loads(pickle.dumps(warnings[1])).facts == warnings[1].facts


def test_a_warning_of_go_cluster_counts_although_it_has_no_record() -> None:
    document = {"Healthy": True, "LeaderID": "n1", "Warnings": ["the job of a voter has ended"]}
    assert (status_code(document), status_code(document, work=False)) == (REFUSED, REFUSED)
