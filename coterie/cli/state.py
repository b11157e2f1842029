"""The commands for maps, stores, numbers and locks."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import signal
import stat
import subprocess
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from coterie.cli.answers import print_answer
from coterie.cli.choice import LOCAL_TIMEOUT, Choice, NoNode, ask_node, one_secret, running_host
from coterie.cli.client import Target, parse_duration
from coterie.cli.cluster import fetch_figures, follow, refusal
from coterie.cli.data import MAX_INPUT, read_argument
from coterie.cli.flags import OUTPUT, REPLICAS, TLS, TOKEN, combine, command, examples, flag, take_choice, target_options
from coterie.cli.output import REFUSED, CommandError, Document, as_table, format_value, print_json, print_line, print_result
from coterie.proto import number_keys

# Exit codes of `coterie lock` besides those of the command; `timeout` and shells use the same.
NOT_FREE: Final = 124
LOST: Final = 125
NOT_RUN: Final = 126
NOT_FOUND: Final = 127

MAX_VALUE: Final = 1 << 20  # as in `actors.state.commands`, whose import would slow down every command
MAX_AS_JSON: Final = 56 << 10  # bytes of a value that a node decodes as a part of the request

MAP: Final = click.argument("map", metavar="MAP")
KEY: Final = click.argument("key")
IF_REVISION: Final = flag(
    "if-revision", "Only if the key has this revision. 0: only if it is absent.", variable=False, type=int, metavar="N"
)


# -- maps -------------------------------------------------------------------------------------------------------------------------


@click.group("map")
def map_commands() -> None:
    """Show and change the maps that all nodes share."""


@map_commands.command("list", epilog=examples("map list", "", "flags", "flags --prefix beta. --output json"))
@click.argument("map", required=False, metavar="[MAP]")
@flag("prefix", "Show only keys that begin with this text.", variable=False, default="", metavar="TEXT")
@target_options("15s")
@OUTPUT
def list_map(target: Target, map: str | None, prefix: str, output: str | None) -> None:  # noqa: A002 - the argument's name
    """Show all maps, or the keys and values of one."""
    if map is None:
        print_answer(_get(target, "/maps", "maps"), "maps_view", output)
    else:
        print_answer(_get(target, f"/map?{_query(map=map, prefix=prefix)}", f"map {map}"), "map_view", output)


@map_commands.command("get", epilog=examples("map get", "flags checkout"))
@MAP
@KEY
@target_options("15s")
@OUTPUT
def get_key(target: Target, map: str, key: str, output: str | None) -> None:  # noqa: A002 - the argument's name
    """Print the value of a key, as JSON. Exit code 1: the key is absent."""
    items = _get(target, f"/map?{_query(map=map, prefix=key)}", f"map {map}")["items"]
    found = next((item for item in items if item["key"] == key), None)
    if found is None:
        raise CommandError(f"map {map}: there is no key {key!r}", REFUSED)
    print_result(found, format_value(found), output)


@map_commands.command(
    "put",
    epilog=examples("map put", "flags checkout '{\"on\":true}'", "settings limit 20 --ttl 1h"),
    context_settings={"ignore_unknown_options": True},  # a value may be a negative number
)
@MAP
@KEY
@click.argument("value")
@IF_REVISION
@flag("ttl", "Remove the key after this time.", variable=False, metavar="DURATION")
@target_options("15s")
@OUTPUT
def put_key(
    target: Target,
    map: str,  # noqa: A002 - the argument's name
    key: str,
    value: str,
    if_revision: int | None,
    ttl: str | None,
    output: str | None,
) -> None:
    """Set a key to VALUE, which is JSON, - for standard input, or @FILE.

    The JSON may have 1 MiB without the spaces between its parts.
    """
    body = {
        "map": map,
        "key": key,
        **_value_field(value),
        "ifRevision": if_revision,
        "ttl": None if ttl is None else parse_duration("--ttl", ttl),
    }
    answer = _post(target, "map-put", body, f"put {key}")
    print_result(answer, f"{key}: revision {answer['revision']}", output)


def _value_field(argument: str) -> Document:
    """Return the field of POST /map-put that holds VALUE. Raises CommandError."""
    from coterie.transport.text_files import exact_text

    raw, source = read_argument(argument), "standard input" if argument == "-" else f"{argument!r:.80}"
    too_large = f"a map takes up to {MAX_VALUE} bytes per key; split the value"
    if len(raw) > MAX_INPUT:
        raise CommandError(f"{source} has more than {MAX_INPUT} bytes, but {too_large}", REFUSED)
    try:
        parsed = json.loads(exact_text(raw))
        compact = json.dumps(parsed, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except json.JSONDecodeError as error:
        raise CommandError(f"{source} is not JSON: {error}; write text as '\"text\"'") from None
    except (ValueError, RecursionError) as error:
        raise CommandError(f"{source} is not JSON: {error}") from None
    if len(compact) > MAX_VALUE:
        raise CommandError(f"the value has {len(compact)} bytes, but {too_large}", REFUSED)
    # Nodes refuse a large request with many parts, because decoding it would stall them.
    many_parts = len(json.dumps(parsed)) > MAX_AS_JSON and not (isinstance(parsed, str) and parsed.isprintable())
    return {"data": base64.b64encode(compact).decode()} if many_parts else {"value": parsed}


@map_commands.command("delete", epilog=examples("map delete", "flags checkout"))
@MAP
@KEY
@IF_REVISION
@target_options("15s")
@OUTPUT
def delete_key(target: Target, map: str, key: str, if_revision: int | None, output: str | None) -> None:  # noqa: A002 - the argument's name
    """Delete a key. Exit code 1: it was absent."""
    answer = _post(target, "map-delete", {"map": map, "key": key, "ifRevision": if_revision}, f"delete {key}")
    print_result(answer, f"{key}: deleted" if answer["deleted"] else "", output)
    if not answer["deleted"]:
        raise CommandError(f"map {map}: there is no key {key!r}", REFUSED)


@map_commands.command("watch", epilog=examples("map watch", "flags", "flags --output json"))
@MAP
@target_options("3s")
@OUTPUT
def watch_map(target: Target, map: str, output: str | None) -> None:  # noqa: A002 - the argument's name
    """Show a map, and then its changes as they happen, until Ctrl-C."""
    write = _write_change if as_table(output) else print_json
    follow(target.require_http("maps are available"), f"/map-changes?{_query(map=map)}", write, count=None, duration=None)


def _write_change(change: Document) -> None:
    if change["event"] == "snapshot":
        for item in change["items"]:
            print_line(f"{item['key']}  {format_value(item)}")
        print_line(f"revision {change['revision']}")
    else:
        print_line(f"{change['event']}  {change['key']}  {format_value(change) if change['event'] == 'put' else ''}".rstrip())


def _query(**fields: str) -> str:
    from urllib.parse import urlencode

    return urlencode(fields)


def _get(target: Target, path: str, what: str) -> Document:
    answer = target.require_http("maps and locks are available").get(path)
    if "error" in answer:
        raise refusal(what, answer)
    return answer


def _post(target: Target, operation: str, body: Document, what: str) -> Document:
    answer = target.require_http("maps and locks are available").post(operation, body)
    if "error" in answer:
        raise refusal(what, answer)
    return answer


# -- stores -----------------------------------------------------------------------------------------------------------------------


@command("stores", "", "--output json")
@target_options("3s")
@OUTPUT
def stores(target: Target, output: str | None) -> None:
    """Show how full the stores are, such as that of Celery's results.

    Shows the 100 largest, and the sum of the rest.
    """
    found = fetch_figures(target.require_http("stores are available")).get("Stores")
    if found is None:
        raise CommandError("the status lacks the stores, because a node is too busy; see `coterie status`", REFUSED)
    print_answer({"Stores": found}, "stores_view", output)


# -- numbers ----------------------------------------------------------------------------------------------------------------------


@click.group("numbers")
def numbers() -> None:
    """Accept new numbers of enums and named tuples."""


@numbers.command("accept", epilog=examples("numbers accept", "actor order 3fa9c1d2", "topic orders.paid 3fa9c1d2 70b4e611"))
@click.argument("kind", type=click.Choice(number_keys.KINDS))
@click.argument("name")
@click.argument("codes", nargs=-1, required=True, metavar="CODE...")
@target_options("15s")
@OUTPUT
def accept_numbers(target: Target, kind: str, name: str, codes: Sequence[str], output: str | None) -> None:
    """Let refused code record its new numbers.

    The code's error has the whole command.
    Stored values are not converted, so they take the new meaning. Stop the earlier code first: a running process continues to use it.
    Exit code 1: no numbers are recorded for NAME.
    """
    if wrong := next((code for code in codes if not re.fullmatch("[0-9a-f]{8}", code)), None):
        raise CommandError(f"{wrong!r:.80} is no code of a renumbering; copy the command from the error")
    what = f"accept {kind} {name}"
    key = number_keys.record_key(kind, name)
    if all(item["key"] != key for item in _get(target, f"/map?{_query(map=number_keys.MAP, prefix=key)}", what)["items"]):
        raise CommandError(f"the {kind} {name!r} has recorded no numbers; see `coterie map list {number_keys.MAP}`", REFUSED)
    answer = _post(target, "map-put", {"map": number_keys.MAP, "key": number_keys.acceptance_key(kind, name), "value": list(codes)}, what)
    print_result(answer, f"{kind} {name}: accepted", output)


# -- locks ------------------------------------------------------------------------------------------------------------------------


@click.group("locks", invoke_without_command=True, epilog=examples("locks", "", "break billing"))
@target_options("15s")
@OUTPUT
def locks(target: Target, output: str | None) -> None:
    """Show who holds and who waits for each lock."""
    print_answer(_get(target, "/locks", "locks"), "locks_view", output)


@locks.command("break", epilog=examples("locks break", "billing", "billing --token 4711"))
@click.argument("lock")
@flag("token", "Only if the holder has this token.", variable=False, type=int, metavar="N")
@target_options("15s")
@OUTPUT
def break_lock(target: Target, lock: str, token: int | None, output: str | None) -> None:
    """Take a lock away from its holder, for example from a process that hangs.

    The next one in the queue gets it. The holder is notified. But a process that hangs may continue its work later.
    Exit code 1: nobody held the lock.
    """
    answer = _post(target, "break-lock", {"lock": lock, "token": token}, f"break {lock}")
    print_result(answer, f"{lock}: broken" if answer["broken"] else "", output)
    if not answer["broken"]:
        raise CommandError(f"lock {lock}: nobody holds it{' with this token' if token else ''}", REFUSED)


@command("lock", "nightly -- pg_dump shop", "nightly --wait 0 --data /var/lib/orders -- ./report.sh")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@combine(REPLICAS, TLS, TOKEN)
@flag("wait", "Maximum time to wait for the lock. 0: don't wait. Default: no limit.", variable=False, metavar="DURATION")
@flag(
    "ttl",
    "Time after which the lock is free if this machine dies.",
    variable=False,
    default="10s",
    show_default=True,
    metavar="DURATION",
)
def lock(name: str, command: Sequence[str], wait: str | None, ttl: str, **flags: Any) -> int:
    """Run a command while holding the lock NAME.

    NAME is the name of the lock. The command uses the node of this machine, or one of --hosts.
    If the lock is lost, or when this program ends, the whole process group of the command ends too.
    The command finds the fencing token in COTERIE_LOCK_TOKEN.
    Exit code: that of the command; 124 the lock was not free in time; 125 the lock was lost; 126 or 127 the command can't run, or there is
    no node.
    """
    from coterie.actors.errors import CoterieError, LockLost, LockTimeout
    from coterie.locks import Lock, Locks
    from coterie.sdk.link.first_call import LEAST_WAIT

    seconds_to_wait = None if wait is None else parse_duration("--wait", wait, zero=True)
    ttl_seconds = parse_duration("--ttl", ttl)
    patience = LOCAL_TIMEOUT if seconds_to_wait is None else min(LOCAL_TIMEOUT, max(seconds_to_wait, LEAST_WAIT))
    try:
        ref = _connect(take_choice(flags)._replace(timeout=str(patience)), patience)
    except CommandError as error:
        raise CommandError(error.message, NOT_RUN) from None
    except CoterieError as error:
        raise CommandError(str(error), NOT_RUN) from None
    keeper = Locks(lambda: ref, ref.node)
    try:
        with Lock(keeper, name, seconds_to_wait, ttl_seconds) as held:
            return _run(command, held, ttl_seconds)
    except LockTimeout as error:
        raise CommandError(str(error), NOT_FREE) from None
    except LockLost as error:
        raise CommandError(f"{error}; the command was ended", LOST) from None
    except CoterieError as error:
        raise CommandError(str(error), NOT_RUN) from None
    finally:
        keeper.close()
        ref.stop()


def _connect(choice: Choice, timeout: float) -> Any:
    """Return the reference of a node. Raises CommandError, CoterieError."""
    from coterie.actors.config import Config
    from coterie.actors.messages import Status
    from coterie.sdk.link.reference import SharedRef

    if local := choice.local_node():
        try:
            node = ask_node(local[0], Status(local=True, timeout=timeout), timeout=timeout).answered_by
        except NoNode:
            running = running_host(local[0])
            if running is None:
                raise
            config = Config(hosts=running.credential.hosts, data_dir=str(local[0]), worker=False, request_timeout=timeout)
            return SharedRef(config, guest=False, client=True)
        return SharedRef(Config(node_id=node, data_dir=str(local[0]), worker=False), guest=True)
    if not choice.hosts:
        raise CommandError(
            "no node was found; give --hosts (COTERIE_HOSTS), or --data with the directory of a running node on this machine"
        )
    secret, secret_file = one_secret(choice.secret, choice.secret_file, choice.typed)
    more = {name: value for name, value in {**choice.tls, "token_file": choice.token_file}.items() if value}
    config = Config(hosts=choice.hosts, secret=secret, secret_file=secret_file, worker=False, request_timeout=timeout, **more)
    return SharedRef(config, site=choice.site())


def _run(command: Sequence[str], held: Any, ttl: float) -> int:
    """Run a command in its own process group, and return its exit code.

    Kills the group when the command ends or the lock is lost.
    """
    with _guarded_group() as group, _in_foreground(group), _forwarded(group) as early:
        try:
            env = {**os.environ, "COTERIE_LOCK_TOKEN": str(held.token)}
            # The command may need the caller's descriptors, as in `diff <(a) <(b)`. Python's own are not inheritable.
            process = subprocess.Popen(command, process_group=group, env=env, close_fds=False)
        except OSError as error:
            code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUN
            raise CommandError(f"{command[0]}: {error.strerror}; give a program that this user can run", code) from None
        for number in early:  # the command didn't run yet
            _signal(group, number)
        over = threading.Event()

        def wait() -> None:
            process.wait()
            over.set()

        threading.Thread(target=wait, daemon=True).start()
        held.on_loss(over.set)
        while not over.wait(1.0):  # Python runs the handlers of signals in between
            _lend_terminal(process.pid, group)
        if held.lost.is_set():
            _signal(group, signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(ttl / 20)  # others get the lock soon
        _signal(group, signal.SIGKILL)
        code = process.wait()
    return code if code >= 0 else 128 - code


def _signal(group: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: PermissionError for a group that has ended
        os.killpg(group, number)


@contextlib.contextmanager
def _guarded_group() -> Iterator[int]:
    """Yield a process group that is killed when the block or this process ends.

    This works even if this process is killed: the group's first member sees its input close, and kills the group.
    """
    script = "trap '' HUP INT QUIT TERM TSTP TTIN TTOU; read -r line; kill -s KILL 0"
    with subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0) as guard:
        try:
            yield guard.pid
        finally:
            _signal(guard.pid, signal.SIGKILL)


@contextlib.contextmanager
def _in_foreground(group: int) -> Iterator[None]:
    """Let the group read from the terminal, if this process may do so.

    Enter this before the command starts, because an early read would suspend it.
    """
    try:
        foreground, piped = os.tcgetpgrp(0) == os.getpgrp(), stat.S_ISFIFO(os.fstat(1).st_mode)
    except OSError:  # standard input is closed, no terminal, or that of another session
        foreground = piped = False
    if not foreground:
        yield
        return
    suspend = signal.signal(signal.SIGTSTP, signal.SIG_IGN)  # also for the command: the shell could not continue it after Ctrl-Z
    if not piped:  # a pipe may lead to `less`, which needs the terminal, so the command gets it only if it asks for input
        os.tcsetpgrp(0, group)
    try:
        yield
    finally:
        before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # otherwise the next call would stop this process
        with contextlib.suppress(OSError):  # the terminal is gone
            os.tcsetpgrp(0, os.getpgrp())
        signal.signal(signal.SIGTTOU, before)
        signal.signal(signal.SIGTSTP, suspend)


def _lend_terminal(pid: int, group: int) -> None:
    """Give the terminal to a command that was stopped for using it, and resume it.

    The command may be asking for a password, for example.
    """
    with contextlib.suppress(OSError, AttributeError):  # it has just ended, or this system has no `waitid`
        stopped = os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOHANG)
        if stopped is not None and stopped.si_status in (signal.SIGTTIN, signal.SIGTTOU) and os.tcgetpgrp(0) == os.getpgrp():
            os.tcsetpgrp(0, group)
            os.killpg(group, signal.SIGCONT)


@contextlib.contextmanager
def _forwarded(group: int) -> Iterator[list[int]]:
    """Forward the signals that would end this process to the command.

    Yields the list of the signals received so far.
    """
    came: list[int] = []

    def forward(number: int, frame: Any) -> None:
        came.append(number)
        _signal(group, number)
        _signal(group, signal.SIGCONT)  # a stopped command would only end later, and keep the lock until then

    # An ignored signal must stay ignored, also in the command, or `nohup` would have no effect.
    numbers = [number for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP) if signal.getsignal(number) != signal.SIG_IGN]
    before = {number: signal.signal(number, forward) for number in numbers}
    try:
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


COMMANDS: Final = (map_commands, stores, numbers, locks, lock)
