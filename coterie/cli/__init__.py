"""The command `coterie`, which is also installed as `clusterctl`.

Commands start fast, because only `run` and the maintenance commands import the code of a node.
An error is printed as one line on standard error, without a traceback.
A service can add the commands to its own command line: `commands` is a click group, and `app` is the same group for typer.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TextIO

import click

from coterie import __version__
from coterie.cli import actors, archive, cache, cluster, data, jobs, maintenance, state, streams, tasks, tls_export, ui
from coterie.cli.choice import ask_node, development_directory, one_secret
from coterie.cli.flags import FILE_OR_STREAM, LOG, OUTPUT, PATH, PATH_TEXT, SETTINGS, command, examples, flag, typed_flags, variable_of
from coterie.cli.invocation import Program, hide_secret
from coterie.cli.output import COMMAND_NAMES, FAILED, REFUSED, CommandError, as_table, print_json, print_note, program

__all__ = ["app", "commands", "main"]

app: Any


@click.group(
    name="coterie",
    cls=Program,
    epilog="Commands find the cluster through COTERIE_HOSTS and COTERIE_SECRET, or the node in .coterie of the current project. "
    "You can set most flags with environment variables: for --raft-addr, set COTERIE_RAFT_ADDR. "
    "Exit codes: 0 healthy or done; 1 degraded or refused; 2 no quorum, no answer, or invalid usage.",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, message="coterie %(version)s")
def commands() -> None:
    """Run a node, show the state of a cluster, and change it."""


@command(
    "run",
    "--hosts shop --secret-file /run/secrets/coterie --data /var/lib/shop",
    "--id n1 --bootstrap --data /var/lib/n1",
    "--id n2 --join 127.0.0.1:7946 --data /var/lib/n2 --raft-addr 127.0.0.1:9522 --mem-bind 127.0.0.1:8946 --mgmt-addr 127.0.0.1:18946",
)
@SETTINGS
@LOG
def run_command(log_level: str, log_format: str, **settings: Any) -> None:
    """Run a node until SIGTERM or SIGINT.

    A second signal ends the process immediately. SIGHUP stops a node on a terminal, and is only logged otherwise.
    """
    from coterie.cli.run import run_node

    secrets = one_secret(settings["secret"] or "", settings["secret_file"] or "", typed_flags())
    settings["secret"], settings["secret_file"] = (each or None for each in secrets)
    run_node({name: value for name, value in settings.items() if value is not None}, log_level, log_format, variables())


@command("worker", "app:cluster", "shop.tasks:cluster --log-format json", "shop:cluster --queue ocr --processes 4 --max-memory 1GB")
@click.argument("application", metavar="MODULE:NAME")
@click.option("--queue", "queues", multiple=True, metavar="NAME", help="Run only the tasks of this queue. May be repeated. Default: all.")
@click.option("--task-threads", metavar="N", show_default="8", help="Threads that task functions without a concurrency share.")
@click.option("--processes", metavar="N", show_default="2", help="Child processes for tasks with process=True.")
@click.option("--max-tasks", metavar="N", help="Replace a child process after this many tasks. Default: never.")
@click.option("--max-memory", metavar="SIZE", help="Replace a child process that uses more after a task, for example 1GB. Default: never.")
@LOG
def worker_command(application: str, log_level: str, log_format: str, **settings: Any) -> None:
    """Run the tasks, jobs and topic functions of an application.

    NAME is a Cluster or an AsyncCluster in MODULE, which is imported from the current directory.
    The process works even with worker=False or COTERIE_WORKER=false. The flags override the application's settings and their variables.
    After SIGTERM or SIGINT, running functions have their grace period. A second signal ends the process immediately.
    SIGHUP stops a worker on a terminal, and is only logged otherwise.
    """
    from coterie.cli.worker import run_worker

    run_worker(application, log_level, log_format, settings)


def variables() -> set[str]:
    """Return the environment variables of all commands."""
    return {str(each.envvar) for command in commands.commands.values() for each in command.params if each.envvar}


@command("restart", "--data /var/lib/orders")
@flag("data", "Data directory of the node. Default: .coterie of the current project.", type=PATH, metavar="DIRECTORY")
def restart(data: Path | None) -> None:
    """Restart the node that a service has started on this machine.

    The node first transfers its leadership. The service then starts it with its current settings and version.
    If `coterie run` or a service manager has started the node, restart that process instead.
    """
    from coterie.node.ipc.messages import Restart

    ask_node(_data_directory(data), Restart())


@command("replace", "--data /var/lib/orders", "--data /var/lib/orders --keep")
@flag("data", "Data directory of the node. Default: .coterie of the current project.", type=PATH, metavar="DIRECTORY")
@click.option("--keep", is_flag=True, help="Keep this replica's state, and mark the replicas that differ from it as odd.")
def replace(data: Path | None, keep: bool) -> None:
    """Give this machine's replica the state of the others.

    Use it when the status says that this replica is odd. The node restarts, moves its files aside, and gets a copy from the leader.
    The command refuses if the other replicas can't supply that copy, or can't form a quorum meanwhile.
    """
    from coterie.node.ipc.messages import Replace

    done = ask_node(_data_directory(data), Replace(keep))
    if keep:
        click.echo(
            f"{done.node} keeps its state. Now run `coterie replace` on the host of each odd replica in turn: {', '.join(done.overruled)}"
        )
        click.echo("Members outside the quorum may have the old state, so restart each with an empty data directory", err=True)
    elif done.restarts:
        click.echo(f"{done.node} restarts, and gets a copy from the leader; `coterie status` shows when it has caught up")
    else:
        click.echo(f"restart the process of {done.node}, and it gets a copy from the leader")


def _data_directory(data: Path | None) -> Path:
    if (directory := data or development_directory()) is None:
        raise CommandError("there is no .coterie in this directory or above; give the node's data directory with --data")
    return directory


@command("secret", "", "> /run/secrets/coterie")
def secret() -> None:
    """Print a new secret for a cluster.

    Give it to all replicas and clients as COTERIE_SECRET, or in the file that COTERIE_SECRET_FILE names.
    Everybody who has the secret can act as any node.
    """
    from coterie.transport.secret import new_secret

    click.echo(new_secret())


@click.group(name="tls")
def tls_commands() -> None:
    """Create certificate files."""


tls_commands.add_command(tls_export.export)


@tls_commands.command("init", epilog=examples("tls init", "--dir certs --nodes n1,n2,n3 --hosts node1.lan,10.0.0.1"))
@flag(
    "dir",
    "Directory for the files. The command creates it if it doesn't exist.",
    variable=False,
    required=True,
    type=PATH_TEXT,
    metavar="DIRECTORY",
)
@flag("nodes", "Ids of the nodes.", variable=False, required=True, metavar="ID,ID")
@flag("hosts", "Host names and IP addresses of the nodes, in addition to localhost.", variable=False, default="", metavar="HOSTS")
@flag("days", "Number of days until the certificates expire.", variable=False, type=int, default=365, show_default=True, metavar="N")
@OUTPUT
def tls_init(dir: str, nodes: str, hosts: str, days: int, output: str | None) -> None:  # noqa: A002 - the flag's name
    """Create a CA, certificates for the nodes and a client, and a gossip key.

    Use them only for development, because the private key of the CA is stored beside the certificates.
    Existing files are never overwritten. If the directory already contains a CA, it signs the new certificates.
    """
    from coterie.cli.tls import init

    init(dir, nodes, hosts, days, output)


@command("token", "read monitoring.token >> /etc/coterie/auth", "admin ~/admin.token >> /etc/coterie/auth")
@click.argument("role", type=click.Choice(["read", "operate", "admin"]))
@click.argument("file", type=FILE_OR_STREAM)
def token(role: str, file: str) -> None:
    """Create a token for the management API.

    Writes the token to FILE, which clients use with --token-file. Prints a line that you must add to the --auth-file of the nodes.
    If FILE is -, the token goes to standard output, and that line to standard error.
    """
    from coterie.cli.tls import make_token

    make_token(role, file)


@command("version", "", "--output json")
@OUTPUT
def version(output: str | None) -> None:
    """Show the version of coterie."""
    from coterie.commit import commit

    if as_table(output):
        click.echo(f"coterie {__version__}")
    else:
        print_json({"version": __version__, "commit": commit(), "python": sys.version.split()[0]})


@command("completion", "bash > ~/.local/share/bash-completion/completions/coterie", "fish > ~/.config/fish/completions/coterie.fish")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a script that lets SHELL complete commands and flags."""
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(commands, {}, program(), f"_{program().upper()}_COMPLETE").source())


for each in (
    run_command,
    worker_command,
    restart,
    replace,
    secret,
    tls_commands,
    token,
    *cluster.COMMANDS,
    ui.ui,
    *data.COMMANDS,
    *state.COMMANDS,
    actors.actors,
    tasks.tasks,
    jobs.jobs,
    cache.cache,
    *maintenance.COMMANDS,
    archive.archive,
    version,
    completion,
):
    commands.add_command(each)
COMMAND_NAMES.extend(commands.commands)


# -- main -------------------------------------------------------------------------------------------------------------------------


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command and end the process with its exit code."""
    sys.stdout = sys.stdout or _devnull()  # None if the caller closed the stream; then the exit code is the only answer
    sys.stderr = sys.stderr or _devnull()
    if arguments is None:
        hide_secret()
        sys.stdout = streams.waiting(sys.stdout)
    code = _run(commands, list(sys.argv[1:] if arguments is None else arguments), program())
    streams.leave_closed_terminal()
    sys.exit(code)


def _run(command: click.Command, arguments: list[str], name: str) -> int:
    try:
        code = command.main(arguments, prog_name=name, standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return FAILED
    except click.BadParameter as error:
        return _print_error(_parameter_error(error, name), FAILED)
    except click.UsageError as error:
        where = error.ctx.command_path if error.ctx is not None else name
        return _print_error(f"{error.format_message()} See '{where} --help'.", FAILED)
    except click.ClickException as error:
        return _print_error(error.format_message(), error.exit_code)
    except click.Abort, KeyboardInterrupt:
        return _print_error("interrupted", 130)
    except BrokenPipeError:
        # The reader has closed the output. Without `dup2`, Python would fail again when it flushes the output at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return REFUSED
    except Exception as error:  # print one line for the operator instead of a traceback
        if os.environ.get("COTERIE_TRACEBACK"):
            raise
        return _print_error(f"{type(error).__name__}: {error}", FAILED)
    return code if isinstance(code, int) else 0


def _parameter_error(error: click.BadParameter, name: str) -> str:
    text, context, parameter = error.format_message(), error.ctx, error.param
    if context is not None and parameter is not None and parameter.name is not None:
        with context.scope(cleanup=False):
            text = text.replace(":", f"{variable_of(parameter.name)}:", 1)
    return f"{text} See '{context.command_path if context is not None else name} --help'."


def _devnull() -> TextIO:
    return Path(os.devnull).open("w", encoding="utf-8")


def _print_error(text: str, code: int) -> int:
    print_note(" ".join(text.split()))
    return code


# -- typer --------------------------------------------------------------------------------------------------------------------------


def __getattr__(name: str) -> Any:
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()["app"] = made = _typer_app()
    return made


def _typer_app() -> Any:
    """Return the commands for an application that uses typer.

    Since version 0.26, typer has its own copy of click, so it cannot contain click commands.
    Each typer command passes its unparsed arguments to a click command.
    """
    try:
        import typer
        from typer.core import TyperCommand
    except ImportError as error:  # pragma: no cover - typer is one of the development dependencies
        raise ImportError("coterie.cli.app needs typer: pip install typer") from error

    class Unparsed(TyperCommand):
        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            ctx.args = list(args)
            return []

    def forward(command: click.Command) -> Callable[[Any], None]:
        def run(ctx: Any) -> None:
            code = _run(command, ctx.args, ctx.command_path)
            if code:
                raise typer.Exit(code)

        run.__annotations__["ctx"] = typer.Context  # typer recognizes its context by this annotation
        return run

    made = typer.Typer(name=commands.name, help=commands.help, no_args_is_help=True)
    for name, each in commands.commands.items():
        made.command(name, cls=Unparsed, help=each.get_short_help_str(200), add_help_option=False)(forward(each))
    return made
