"""The recipes for histories work as the page shows them."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from coterie import HandlerFailed
from coterie.testing import LocalActor, in_memory
from tests.guides.page import blocks
from tests.guides.shell import ROOT


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Any]]:
    programs = blocks(ROOT / "docs/reference/histories.md")
    for program in programs:
        (tmp_path / program.title).write_text(program.text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    yield importlib.import_module
    for program in programs:
        sys.modules.pop(program.title.removesuffix(".py"), None)


@pytest.fixture
def assistant(load: Callable[[str], Any]) -> Any:
    pytest.importorskip("pydantic_ai")
    return load("assistant")


@pytest.fixture
def archive(load: Callable[[str], Any]) -> Iterator[Any]:
    archive = load("archive")
    archive.create_table()
    with in_memory(archive.cluster), archive.cluster:
        yield archive


def test_another_instance_gives_the_model_the_whole_history(assistant: Any) -> None:
    from pydantic_ai import capture_run_messages

    @assistant.agent.tool_plain
    def holiday() -> tuple[str, date]:  # not plain JSON
        return "New Year", date(2030, 1, 1)

    with LocalActor(assistant.Assistant, key="ada") as first:
        assert "2030-01-01" in first.ask(assistant.Assistant.answer, "When?")
        state = first.state

    seen = []
    run_agent = assistant.run_agent

    async def watched(question: str, runs: list[str]) -> Any:
        with capture_run_messages() as messages:
            answer = await run_agent(question, runs)
        seen.extend(part for message in messages for part in message.parts)
        return answer

    watched.__annotations__["return"] = assistant.Answer
    assistant.run_agent = watched
    with LocalActor(assistant.Assistant, key="ada", state=state) as second:
        assert "2030-01-01" in second.ask(assistant.Assistant.answer, "Really?")
    assert [part.part_kind for part in seen] == ["user-prompt", "tool-call", "tool-return", "text", "user-prompt", "text"]
    assert [part.content for part in seen if part.part_kind == "user-prompt"] == ["When?", "Really?"]


def test_a_long_conversation_drops_its_oldest_runs(assistant: Any) -> None:
    with LocalActor(assistant.Assistant, key="ada") as actor:
        for number in range(8):
            actor.ask(assistant.Assistant.answer, str(number) + '"' * 48_000)  # each encoding doubles a quote
        runs = map(assistant.ModelMessagesTypeAdapter.validate_json, actor.state)
        assert [run[0].parts[0].content[0] for run in runs] == ["4", "5", "6", "7"]


def test_the_row_of_a_failed_call_is_no_part_of_the_history(archive: Any) -> None:
    write = archive.write

    def write_and_fail(*row: object) -> None:
        write(*row)
        raise ConnectionError

    history = archive.cluster.actor_named("history", archive.History, key="ada")
    history.ask(archive.History.append, "first")
    archive.write = write_and_fail
    with pytest.raises(HandlerFailed, match="ConnectionError"):
        history.ask(archive.History.append, "failed")
    assert archive.read("ada") == ["first"]
    archive.write = write
    history.ask(archive.History.append, "second")
    assert archive.read("ada") == ["first", "second"]


def test_a_late_write_of_an_earlier_turn_is_refused(archive: Any) -> None:
    write = archive.write
    delayed = []

    def delay(*row: object) -> None:
        delayed.append(row[:-1])
        archive.write = write
        raise TimeoutError

    archive.write = delay
    history = archive.cluster.actor_named("history", archive.History, key="ada")
    history.tell(archive.History.append, "first")  # its retry has a new turn
    history.ask(archive.History.append, "second")
    with pytest.raises(RuntimeError, match="a newer instance has written the entry 0 of ada"):
        write(*delayed[0], "stale")
    assert archive.read("ada") == ["first", "second"]
