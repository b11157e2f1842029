"""The tables of docs/internals/architecture.md and actors/README.md agree with the code."""

from __future__ import annotations

import importlib
import pkgutil
import re
import typing
from enum import Enum
from pathlib import Path

import pytest

from coterie.actors.runtime import Actor
from coterie.durable import turns
from coterie.node.supervisor import FATAL

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/architecture.md").read_text()


def rows(first_column: str, page: str = PAGE) -> list[list[str]]:
    """Return the cells of the table whose first column has this title."""
    table = page.partition(f"\n| {first_column} | ")[2].partition("\n\n")[0]
    return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]


def names(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)


def actor_in(cell: str) -> type[Actor[object]]:
    name, path = names(cell)
    return getattr(importlib.import_module("coterie." + path.removesuffix(".py").replace("/", ".")), name)


def accepted_by(actor: type[Actor[object]]) -> set[str]:
    (base,) = actor.__orig_bases__
    assert typing.get_origin(base) is Actor
    (messages,) = typing.get_args(base)
    return {message.__name__ for message in typing.get_args(messages) or (messages,)}


def test_the_page_opens_with_the_six_actors_and_the_readme_links_there() -> None:
    assert re.findall(r"^## (.*)", PAGE, re.M)[0] == "The six actors of a node"
    assert "](docs/internals/architecture.md#the-six-actors-of-a-node)" in (ROOT / "README.md").read_text()
    concerns = [actor_in(row[1]).concern for row in rows("actor")]
    assert concerns == ["membership", "raft", "publisher", "subscriber", "management", "events"]


def test_the_readme_of_actors_opens_with_the_same_table() -> None:
    readme = (ROOT / "actors/README.md").read_text()
    assert re.findall(r"^\| (\w+) ", readme, re.M)[0] == "actor"
    assert rows("actor", readme) == [[cell.replace("`actors/", "`") for cell in row] for row in rows("actor")]


@pytest.mark.parametrize("row", rows("actor"), ids=lambda row: row[0])
def test_each_actor_accepts_its_listed_messages(row: list[str]) -> None:
    listed = set(names(row[3]))
    assert listed
    assert listed <= accepted_by(actor_in(row[1]))


def test_the_page_names_the_actors_without_which_a_node_stops_serving() -> None:
    (sentence,) = re.findall(r"The node stops voting and serving if (.*?) ends", PAGE)
    assert sorted(names(sentence)) == sorted(FATAL)


def test_the_page_lists_all_phases_of_the_turns_in_order() -> None:
    modules = [importlib.import_module(each.name) for each in pkgutil.walk_packages(turns.__path__, f"{turns.__name__}.")]
    enums = {value for module in modules for value in vars(module).values() if isinstance(value, type) and issubclass(value, Enum)}
    in_code = {each.__name__: ", ".join(phase.name.lower() for phase in each) for each in enums if each.__name__.endswith("Phase")}
    assert {"TurnPhase", "CallPhase", "KeyPhase", "TrackedPhase"} <= in_code.keys()
    assert {names(row[0])[0]: row[2] for row in rows("enum")} == in_code
