"""The program around the commands: its help, and the secret among its arguments."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Final

import click

from coterie.cli.output import named, print_note

SECTIONS: Final = {
    "Look": (
        "status",
        "members",
        "topics",
        "actors",
        "tasks",
        "jobs",
        "locks",
        "stores",
        "numbers",
        "cache",
        "events",
        "raft",
        "ui",
        "probe",
        "version",
    ),
    "Use": ("publish", "subscribe", "map", "lock", "write", "read", "apply"),
    "Operate": ("secret", "run", "worker", "restart", "join", "leave", "transfer", "backup", "tls", "token", "completion"),
    "Repair": ("dead-letters", "check", "compact", "replace", "restore", "archive", "recover"),
}


class _Formatter(click.HelpFormatter):
    def getvalue(self) -> str:
        return named(super().getvalue())


class _Context(click.Context):
    formatter_class = _Formatter


class Program(click.Group):
    """The group of all commands, whose help lists them by purpose."""

    context_class = _Context

    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        super().add_command(cmd, name)
        _name_program_in_help(cmd)

    def sections(self) -> dict[str, list[str]]:
        """Return {title: names of commands}, with those that an application has added."""
        found = {title: [name for name in names if name in self.commands] for title, names in SECTIONS.items()}
        others = sorted(self.commands.keys() - {name for names in found.values() for name in names})
        return found | {"Other": others} if others else found

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))
        for title, names in self.sections().items():
            shown = [(name, self.commands[name]) for name in names if not self.commands[name].hidden]
            with formatter.section(title):
                formatter.write_dl(
                    [(name.ljust(width), command.get_short_help_str(formatter.width - 4 - width)) for name, command in shown]
                )


def _name_program_in_help(command: click.Command) -> None:
    command.context_class = _Context
    for each in command.commands.values() if isinstance(command, click.Group) else ():
        _name_program_in_help(each)


def without_secret(arguments: Sequence[str]) -> tuple[list[str], str]:
    """Return the arguments without `--secret VALUE`, and that value or ""."""
    kept, secret, rest = [], "", iter(arguments)
    for argument in rest:
        if argument == "--":
            kept += [argument, *rest]
        elif argument == "--secret":
            secret = next(rest, "")
        elif argument.startswith("--secret="):
            secret = argument.partition("=")[2]
        else:
            kept.append(argument)
    return kept, secret


def hide_secret() -> None:
    """Start this program again with the value of `--secret` in its environment.

    Every user of the machine can read the arguments of a process. The process keeps its id. Returns if there is no such flag.
    """
    arguments = sys.argv[1:]
    kept, secret = without_secret(arguments)
    start = len(sys.orig_argv) - len(arguments)
    # Both flags together are an error that the command reports. Another program may have changed `sys.argv`.
    if not secret or any(each.partition("=")[0] == "--secret-file" for each in kept) or sys.orig_argv[start:] != arguments:
        return
    print_note("other users of this machine could see --secret for a moment; use COTERIE_SECRET or --secret-file")
    sys.stderr.flush()
    environment = {name: value for name, value in os.environ.items() if name != "COTERIE_SECRET_FILE"} | {"COTERIE_SECRET": secret}
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:start], *kept], environment)
