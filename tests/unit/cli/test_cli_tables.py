"""The tables fit the terminal, and never break addresses that fit a line."""

from __future__ import annotations

import io
import re
from typing import Any

import pytest
from rich.console import Console, RenderableType

from coterie.cli import tables as cli_tables
from coterie.cli.cluster import topics_document
from tools.generate_screenshots import STATUS

LONG = "coterie-{}.coterie.orders.svc.cluster.local"


def drawn(document: dict[str, Any], width: int) -> list[str]:
    return render(cli_tables.status_view(document), width)


def render(view: RenderableType, width: int) -> list[str]:
    console = Console(width=width, file=io.StringIO(), highlight=False)
    cli_tables.show(view, console)
    assert isinstance(console.file, io.StringIO)
    return [line.rstrip() for line in console.file.getvalue().splitlines()]


def at_long_names() -> dict[str, Any]:
    members = [
        member | {"RaftAddr": f"{LONG.format(n)}:9520", "Addr": f"10.0.0.{n}:7946", "Meta": {"mgmt": f"{LONG.format(n)}:17946"}}
        for n, member in enumerate(STATUS["Members"], 1)
    ]
    return STATUS | {"Members": members}


def addresses(document: dict[str, Any]) -> set[str]:
    return {address for member in document["Members"] for address in (member["Addr"], member["RaftAddr"], member["Meta"]["mgmt"])}


@pytest.mark.parametrize("width", [70, 80, 100, 120, 200])
@pytest.mark.parametrize("document", [STATUS, at_long_names()], ids=["addresses", "names"])
def test_addresses_are_never_broken_at_any_width(document: dict[str, Any], width: int) -> None:
    lines = drawn(document, width)
    assert max(map(len, lines)) <= width
    assert addresses(document) <= {word for line in lines for word in line.split()}
    for name, state, part in (("n1", "alive", "leader"), ("n2", "alive", "voter"), ("n3", "failed", "voter")):
        assert [line for line in lines if re.match(rf"{name}\s+{state}\s+{part}\b", line)], lines


def test_wide_terminal_shows_one_row_per_member() -> None:
    (row,) = [line for line in drawn(STATUS, 110) if line.startswith("n3")]
    assert row.split() == ["n3", "failed", "voter", "10.0.0.3:9520", "10.0.0.3:7946", "10.0.0.3:17946", "3977", "48.2", "s", "ago"]


def test_status_shows_the_number_of_dead_letters() -> None:
    assert "dead letters: 2 of orders, 1 of stock; see coterie dead-letters" in drawn(
        STATUS | {"DeadLetters": {"orders": 2, "stock": 1}}, 120
    )
    assert not any("dead letters" in line for line in drawn(STATUS | {"DeadLetters": {}}, 120))


def test_status_shows_only_unreachable_seeds() -> None:
    seeds = {"10.0.0.1:7946": "refused", "10.0.0.3:7946": "refused", "10.0.0.9:7946": "reached"}
    lines = drawn(STATUS | {"Seeds": seeds}, 120)
    assert [line.split()[0] for line in lines if line.endswith("refused")] == ["10.0.0.3:7946"]


LETTER = {"letter": 3, "time": 0, "topic": "orders.created", "seq": 7, "node": "n1", "attempts": 10, "data": "Zm9ydHktdHdv"}


@pytest.mark.parametrize("width", [50, 80, 200])
def test_dead_letter_is_shown_completely_at_every_width(width: int) -> None:
    reason = "ValueError: " + "no order number " * 5
    lines = render(cli_tables.letters_view({"letters": [LETTER | {"reason": reason}], "next": 3}), width)
    assert max(map(len, lines)) <= width
    assert "orders.created" in " ".join(lines).split() and reason.strip() in " ".join(" ".join(lines).split())
    assert "forty-two" in lines[-2] and lines[-1] == "there are older letters: give a higher --limit"
    assert (lines[0].split()[:2] == ["letter", "time"]) == (width == 200)


def test_text_wider_than_the_terminal_is_folded() -> None:
    text = "".join(line.strip() for line in drawn(at_long_names(), 30))
    assert "heard" in text and "cluster.local:17946" in "".join(text.split())


def test_number_of_omitted_topics_is_shown() -> None:
    document = topics_document(STATUS | {"TopicsLeftOut": 90_000})
    assert render(cli_tables.topics_view(document), 120)[-1] == "and 90000 more topics"
    assert "more topics" not in "\n".join(render(cli_tables.topics_view(topics_document(STATUS)), 120))


RUN = {
    "Due": 0,
    "Attempt": 1,
    "Node": "n1",
    "Started": 0,
    "Ended": 1,
    "Outcome": "failed",
    "Text": "ConnectionError: smtp.example.com:25 refused",
}
JOB = {
    "Name": "send-invoices",
    "Schedule": "every 15s",
    "Processes": 3,
    "Paused": False,
    "Next": 15,
    "LastSuccess": None,
    "LastOutcome": "failed",
    "Runs": [RUN],
}
LOCK = {"lock": "warehouse/eu-central/import", "node": "n1", "process": "5057-05affd5e266e", "token": 5, "since": 0, "ttl": 10.0}


@pytest.mark.parametrize("width", [60, 80, 200])
@pytest.mark.parametrize(
    ("view", "document", "words"),
    [
        (cli_tables.jobs_view, {"Jobs": [JOB]}, ["send-invoices", "1970-01-01", "smtp.example.com:25"]),
        (
            cli_tables.locks_view,
            {"locks": [LOCK | {"timeout": None, "queue": [{"node": "n2", "process": "1-a"}]}]},
            [LOCK["lock"], LOCK["process"], "n2"],
        ),
        (cli_tables.topics_view, topics_document(STATUS), [topic["Topic"] for topic in STATUS["Topics"]]),
    ],
    ids=["jobs", "locks", "topics"],
)
def test_no_name_or_time_is_broken(view: Any, document: dict[str, Any], words: list[str], width: int) -> None:
    lines = render(view(document), width)
    assert max(map(len, lines)) <= width
    assert set(words) <= {word.strip(",:") for line in lines for word in line.split()}, lines
