"""Read the files under `deploy/`, and check the commands in them."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path
from typing import Any

import click
import yaml

from coterie import cli
from tests.support.processes.commands import ROOT

COMPOSE = ROOT / "deploy/compose.yaml"
KUBERNETES = ROOT / "deploy/kubernetes/coterie.yaml"
MAINTENANCE = ROOT / "deploy/kubernetes/maintenance.yaml"
DOCKERFILE = ROOT / "deploy/Dockerfile"


def compose() -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load(COMPOSE.read_text())
    return document


def kubernetes() -> dict[tuple[str, str], dict[str, Any]]:
    """Return the objects by (kind, name)."""
    return {(d["kind"], d["metadata"]["name"]): d for d in yaml.safe_load_all(KUBERNETES.read_text())}


def variables() -> dict[str, set[str]]:
    """Return the environment variables that each command of `coterie` reads."""
    return {
        name: {parameter.envvar for parameter in command.params if isinstance(parameter.envvar, str)}
        for name, command in cli.commands.commands.items()
    }


def command_of(service: dict[str, Any]) -> list[str]:
    """Return the command of a service in the compose file."""
    return [word.replace("$$", "$") for word in (*service.get("entrypoint", ["coterie"]), *service["command"])]


def called(command: list[str]) -> list[str]:
    """Return the arguments of the call of `coterie` in a command or a script."""
    return shlex.split(" ".join(command).rpartition("exec ")[2].removeprefix("coterie "))


def check_command(words: list[str], environment: dict[str, str]) -> None:
    """Check a `coterie` command line and its environment.

    Raises click's error for invalid options, and AssertionError for unknown variables.
    """
    command = cli.commands.commands[words[0]]
    ours = {name: value for name, value in environment.items() if name.startswith("COTERIE_")}
    assert set(ours) <= set().union(*variables().values()), ours
    given = list(words[1:])
    for parameter in command.params:
        if isinstance(parameter, click.Option) and parameter.required and parameter.envvar in ours:
            given += [parameter.opts[0], ours[str(parameter.envvar)]]
    command.make_context(words[0], given)


def app_of_image(directory: Path) -> Path:
    """Copy the tutorial's program into `directory`, as the shop's Dockerfile does. Returns `directory`."""
    if not (directory / "shop").exists():
        shutil.copytree(ROOT / "examples/tutorial", directory / "shop")
    return directory
