"""The commands that show a cluster, or change its quorum, topics and leader."""

from __future__ import annotations

import contextlib
import io
import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import click

from coterie import __version__
from coterie.cli.addresses import Address, format_address
from coterie.cli.answers import print_answer
from coterie.cli.choice import Choice, NoNode
from coterie.cli.client import StreamedAnswer, Target, exchange, parse_duration, parse_object, stream
from coterie.cli.flags import ID, OUTPUT, Size, combine, command, examples, flag, target_options
from coterie.cli.output import (
    FAILED,
    OK,
    REFUSED,
    CommandError,
    Document,
    NoAnswer,
    as_table,
    exit_with,
    for_table,
    output_closed,
    print_json,
    print_line,
    print_note,
    print_result,
    staleness,
    status_code,
    warnings_in,
)
from coterie.cli.status_request import fetch_status
from coterie.proto import warning_kinds
from coterie.proto.formats import OLDEST_PEER
from coterie.proto.versions import release_of, unsupported

# The kinds of errors after which the same request may succeed later.
RETRYABLE: Final = ("NoQuorum", "NotLeader", "Unreachable", "Indeterminate", "DeadlineExceeded")
RETRY_INTERVAL: Final = 0.5  # seconds
WAIT_INTERVAL: Final = 0.2  # seconds between the attempts of --wait
EVENT_TIMEOUT: Final = 30.0  # seconds; a node sends a heartbeat every ten

WATCH: Final = combine(
    flag(
        "watch",
        "Repeat until Ctrl-C, every 2 s or at the given interval. If the output is not a terminal, each answer is one line of JSON.",
        variable=False,
        is_flag=False,
        flag_value="2s",
        metavar="[=DURATION]",
    ),
    flag("count", "With --watch: stop after this many answers.", variable=False, type=click.IntRange(min=1), metavar="N"),
)


# -- status, members, topics ----------------------------------------------------------------------------------------------------------


@command("status", "--addr 10.0.0.1:17946,10.0.0.2:17946", "--output json | jq .LeaderID", "--watch=1s", "--wait 60s")
@target_options("3s", late=True)
@combine(OUTPUT, WATCH)
@flag(
    "wait",
    "Wait up to this long for healthy nodes. Warnings about actors, tasks, jobs, maps and stores don't count.",
    variable=False,
    metavar="DURATION",
)
def status(choice: Choice, output: str | None, watch: str | None, count: int | None, wait: str | None) -> None:
    """Show the leader, members, topics and warnings of a cluster.

    Exit code: 0 healthy, 1 degraded, 2 no quorum or no answer.
    """
    if wait is None:
        _show_status(choice.target(), "status", output, watch, count)
        return
    if watch is not None or count is not None:
        raise CommandError("--wait can't be used together with --watch or --count; give one of them")
    document = _wait_for(wait, lambda: _status_after_start(choice), lambda answer: status_code(answer, work=False) == OK)
    print_answer(document, "status_view", output)
    exit_with(status_code(document, work=False))


def _status_after_start(choice: Choice) -> Document:
    """Fetch the status. Raises NoNode while one host has not shared its token yet."""
    target = choice.target()
    try:
        return fetch_status(target)
    except CommandError as error:
        has_credential = target.local or target.token or target.tls is not None
        if error.code != REFUSED or has_credential or choice.local_directory() is None:
            raise
        raise NoNode(error.message, REFUSED) from None


def _wait_for[T](wait: str, ask: Callable[[], T], is_good: Callable[[T], bool]) -> T:
    """Ask until the answer is good, or the time is over. Returns the last answer."""
    until = time.monotonic() + parse_duration("--wait", wait, zero=True)
    while time.monotonic() < until:
        with contextlib.suppress(NoAnswer, NoNode), contextlib.redirect_stderr(io.StringIO()):  # only the last attempt may complain
            if is_good(answer := ask()):
                return answer
        time.sleep(WAIT_INTERVAL)
    return ask()


@command("members", "--addr 10.0.0.1:17946", "--watch")
@target_options("3s")
@combine(OUTPUT, WATCH)
def members(target: Target, output: str | None, watch: str | None, count: int | None) -> None:
    """Show the members of a cluster, including unreachable ones.

    The exit codes are the same as for status.
    """
    _show_status(target, "members", output, watch, count)


@click.group(
    "topics", invoke_without_command=True, epilog=examples("topics", "--addr 10.0.0.1:17946", "--watch=500ms", "delete orders.created")
)
@target_options("3s")
@combine(OUTPUT, WATCH)
def topics(target: Target, output: str | None, watch: str | None, count: int | None) -> None:
    """Show topics, delete them, or retry and skip their records.

    For each topic, shows the last published sequence number, the last one that the answering node has delivered, the retained records and
    bytes, the limits, and how far each node lags behind. The exit codes are the same as for status.
    """
    _show_status(target, "topics", output, watch, count)


def _show_status(target: Target, what: str, output: str | None, watch: str | None, count: int | None) -> None:
    """Show a part of the status, once or repeatedly with --watch.

    Ends the command with the exit code for the last status.
    """
    if watch is None:
        if count is not None:
            raise CommandError("--count requires --watch: give both, or neither")
        code, document = _fetch(target, what)
        print_answer(document, f"{what}_view", output)
        exit_with(code)
        return
    every, code = parse_duration("--watch", watch), OK
    with _live_table(f"{what}_view") if as_table(output) else contextlib.nullcontext(print_json) as draw:
        try:
            for number in itertools.count():
                if number == count:
                    break
                if number:
                    time.sleep(every)
                try:
                    code, document = _fetch(target, what)
                except CommandError as error:
                    code, document = error.code, {"error": str(error)}
                draw(document)
        except KeyboardInterrupt:
            sys.stderr.write("\n")
    exit_with(code)


def _fetch(target: Target, what: str) -> tuple[int, Document]:
    document = fetch_status(target)
    return status_code(document), DOCUMENTS[what](document)


@contextlib.contextmanager
def _live_table(view: str) -> Iterator[Callable[[Document], None]]:
    """Yield a function that draws a document as a table.

    Each table replaces the previous one on the terminal.
    """
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    from coterie.cli import tables

    with Live(console=tables.terminal(), auto_refresh=False) as live:

        def draw(document: Document) -> None:
            document = for_table(document)
            table = Text(document["error"], "bold red") if "error" in document else getattr(tables, view)(document)
            live.update(Group(Text(time.strftime("%H:%M:%S"), "dim"), table), refresh=True)

        yield draw


def old_voter(status: Document) -> str:
    """Return the refusal of a voter that runs an unsupported version, or ""."""
    for member in status.get("Members") or ():
        reads = (member.get("Meta") or {}).get("reads", "")
        if member.get("Suffrage") == "voter" and reads.isdecimal() and int(reads) < OLDEST_PEER:
            return unsupported(f"the node {member['ID']}", release_of(int(reads)), __version__)
    return ""


def fetch_figures(target: Target) -> Document:
    """Fetch the status, and say on standard error if its figures are unreliable."""
    status = fetch_status(target)
    if note := old_voter(status) or staleness(status):
        print_note(note)
    return status


def members_document(status: Document) -> Document:
    """Return the document that `coterie members` prints, from a status."""
    return {key: status.get(key) for key in ("Healthy", "LeaderID", "AnsweredBy", "Members", "Warnings")}


def topics_document(status: Document) -> Document:
    """Return the document that `coterie topics` prints, from a status.

    Adds the number of retained records and the lag of each node.
    """
    topics = [
        {
            **topic,
            "Retained": max(0, topic["Seq"] - topic["RetainedFrom"] + 1),
            "Lag": {node: max(0, topic["Seq"] - seq) for node, seq in (topic.get("Acked") or {}).items()},
        }
        for topic in status.get("Topics") or ()
    ]
    source = {key: status.get(key) for key in ("LeaderID", "AnsweredBy")}
    document = {**source, "Topics": topics, "TopicsLeftOut": status.get("TopicsLeftOut", 0)}
    codes = warning_kinds.STATUS_INCOMPLETE.code, warning_kinds.STATUS_LACKS_TASKS.code
    incomplete = [str(warning) for warning in warnings_in(status) if warning.facts.code in codes]
    if failing := [str(warning) for warning in warnings_in(status) if warning.facts.code == warning_kinds.HANDLER_FAILS.code]:
        document["Failing"] = failing
    return document | {"Warnings": incomplete} if incomplete else document


DOCUMENTS: Final[dict[str, Callable[[Document], Document]]] = {
    "status": lambda status: status,
    "members": members_document,
    "topics": topics_document,
}


# -- raft -----------------------------------------------------------------------------------------------------------------------------


@command("raft", "--addr 10.0.0.1:17946", "--output json | jq '.Servers[] | [.ID, .State, .Lag]'")
@target_options("3s")
@OUTPUT
def raft(target: Target, output: str | None) -> None:
    """Show Raft state and the progress of each server.

    For the node at --addr, shows its term, vote, log and disk latency.
    For each server, shows its state (probe, replicate, snapshot, unreachable), log and lag, as the leader sees them.
    Exit code: 0 healthy, 1 a server is unreachable or needs a snapshot, 2 no leader or no answer.
    """
    document = _with_leader(target, _fetch_raft(target.require_http("the Raft state is available")))
    print_answer(document, "raft_view", output)
    if not document["LeaderID"]:
        exit_with(FAILED)
    exit_with(REFUSED if any(server["State"] in ("unreachable", "snapshot") for server in document["Servers"]) else OK)


def _fetch_raft(target: Target) -> Document:
    document = target._replace(serving=None).get("/raft")  # a node that is not ready shows why
    if not isinstance(document.get("Servers"), list):
        raise CommandError(str(document.get("error") or "the answer contains no servers; check that this is a management address"), REFUSED)
    return document


def _with_leader(target: Target, document: Document) -> Document:
    """Replace the servers in a node's document with those from the leader.

    Only the leader knows their progress. "ServersBy" names the source.
    """
    leader, address, node = document["LeaderID"], document.get("LeaderHTTP"), document["Node"]
    if leader in ("", node):
        return {**document, "ServersBy": node}
    try:
        if not address:
            raise CommandError(f"the leader {leader} does not announce an HTTP address")
        theirs = _fetch_raft(target.at(address))
        if theirs["Role"] != "leader":
            raise CommandError(f"{leader} stepped down")
    except CommandError as error:
        print_note(f"{error}; the servers are shown as {node} sees them")
        return {**document, "ServersBy": node}
    return {**document, "Servers": theirs["Servers"], "ServersBy": leader}


# -- events ---------------------------------------------------------------------------------------------------------------------------


FOLLOW: Final = combine(
    OUTPUT,
    flag("count", "Stop after N events or records.", variable=False, type=click.IntRange(min=1), metavar="N"),
    flag("for", "Stop after this time.", variable=False, metavar="DURATION"),
)


@command("events", "--addr 10.0.0.1:17946", "--for 1m --output json", "--count 1")
@target_options("3s")
@FOLLOW
def events(target: Target, output: str | None, count: int | None, **limit: Any) -> None:
    """Show the events of a cluster as they happen, until Ctrl-C.

    Events include elections, new leaders, and members that join, leave or fail.
    """
    follow(target.require_http("events are available"), "/events", _write_event if as_table(output) else print_json, count, limit["for"])


def follow(target: Target, path: str, write: Callable[[Document], object], count: int | None, duration: str | None) -> None:
    """Pass each line of an endless answer to `write`.

    Stops at Ctrl-C, at one of the limits, or when the reader closes the output.

    Args:
        count: The maximum number of lines.
        duration: The value of --for.
    """
    until = None if duration is None else time.monotonic() + parse_duration("--for", duration)
    try:
        for number, document in enumerate(_stream_lines(target, path, until), 1):
            write(document)
            if number == count:
                return
    except KeyboardInterrupt:
        sys.stderr.write("\n")


def _stream_lines(target: Target, path: str, until: float | None) -> Iterator[Document]:
    """Yield the lines of an endless answer, until the time `until`.

    Raises CommandError if the connection ends before that time.
    """
    with contextlib.ExitStack() as stack:

        def listen(addr: Address) -> StreamedAnswer:
            return stack.enter_context(stream(target, addr, path, target.timeout, lambda text: NoAnswer(text, sent=True)))

        answer = target.first_answer(listen, repeatable=True)
        listening = False
        while until is None or time.monotonic() < until:
            try:
                line = answer.readline(EVENT_TIMEOUT if until is None else max(0.001, min(EVENT_TIMEOUT, until - time.monotonic())))
            except NoAnswer:
                if until is not None and time.monotonic() >= until:
                    return
                raise
            if not line:
                raise CommandError(f"{answer.where} ended the connection: the node is stopping")
            document = parse_object(line)
            if document is None:
                raise CommandError(f"{answer.where}: {line[:80]!r} is not JSON; check that this is the management address of a node")
            if document.get("event") != "heartbeat":
                yield document
            elif output_closed():
                return
            elif not listening:
                listening = True
                print_note(f"listening to {answer.where}; press Ctrl-C to stop")


def _write_event(event: Document) -> None:
    at = time.strftime("%H:%M:%S", time.localtime(event.get("time", 0)))
    fields = ((name, value) for name, value in event.items() if name not in ("event", "time") and value != "")
    rest = "  ".join(f"{name} {value if isinstance(value, (str, int)) else json.dumps(value)}" for name, value in fields)
    print_line(f"{at}  {event.get('event')}  {rest}")


# -- probe ----------------------------------------------------------------------------------------------------------------------------


@command("probe", "ready", "ready --data /var/lib/orders --wait 60s", "live --addr 10.0.0.1:17946")
@click.argument("what", type=click.Choice(["ready", "live"]))
@target_options("3s", late=True)
@flag("wait", "Wait up to this long for the answer yes.", variable=False, default="0", metavar="DURATION")
def probe(choice: Choice, what: str, wait: str) -> None:
    """Check whether a node is ready or live.

    Use this as the health check of a container. Ready means that the node can serve requests. If a node is not live, only a restart helps.
    Exit code: 0 yes; 1 no, with the reason; 2 no answer.
    """

    def ask() -> tuple[int, bytes]:
        target = choice.target(any_replica=False)
        return target.first_answer(lambda addr: exchange(target, addr, "GET", f"/{what}z"), repeatable=True)

    status, text = _wait_for(wait, ask, lambda answer: answer[0] == 200)
    well, reason = status == 200, text.decode(errors="replace").strip()
    print_result({what: well, "reason": "" if well else reason}, what if well else "", None)
    if not well:
        raise CommandError(f"not {what}: {reason}", REFUSED)


# -- changes --------------------------------------------------------------------------------------------------------------------------


@command("join", "--id n2 --addr 10.0.0.1:17946", "--id n2 --addr 10.0.0.1:17946,10.0.0.2:17946 --wait 2m")
@ID
@flag(
    "raft-addr",
    "Raft address at which the other nodes reach the new voter. Default: the address that the node announces.",
    default="",
    metavar="HOST:PORT",
)
@flag("wait", "Retry for this long, for example until all nodes have started and elected a leader.", variable=False, metavar="DURATION")
@target_options("15s")
@OUTPUT
def join(target: Target, id: str, raft_addr: str, wait: str | None, output: str | None) -> None:  # noqa: A002 - the flag's name
    """Make a node a voter.

    --addr can be any node, because the command finds the leader.

    You can safely repeat the command. If the node is already a voter at that address, the command succeeds.
    """
    body = {"id": id, "raftAddr": raft_addr}
    answer = _change(target, "join", body) if wait is None else _change_with_retries(target, "join", body, parse_duration("--wait", wait))
    _show_change("join", id, answer, output)


@command("leave", "--id n2 --addr 10.0.0.1:17946")
@ID
@target_options("15s")
@OUTPUT
def leave(target: Target, id: str, output: str | None) -> None:  # noqa: A002 - the flag's name
    """Remove a node from the quorum. --addr can be any node."""
    _show_change("leave", id, _change(target, "leave", {"id": id}), output)


@command("transfer", "", "n2", "--to n2 --addr 10.0.0.1:17946")
@click.argument("voter", required=False, metavar="[ID]")
@flag("to", "Id of the next leader. Default: the voter with the most complete log.", variable=False, metavar="ID")
@target_options("15s")
@OUTPUT
def transfer(target: Target, voter: str | None, to: str | None, output: str | None) -> None:
    """Transfer leadership to another voter. --addr can be any node.

    No record is lost, and the cluster does not wait for an election timeout. If that voter already leads, the command succeeds.
    """
    if voter and to and voter != to:
        raise click.UsageError(f"got two ids, {voter} and {to}; give one.")
    to = to or voter
    answer = _change(target, "transfer", {"id": to} if to else {})
    _show_change("transfer", to or "", answer, output, lambda: f"leadership moved to {to or _leader(target)}")


def _leader(target: Target) -> str:
    try:
        return fetch_status(target).get("LeaderID") or "another voter"
    except CommandError:  # the leadership has moved all the same
        return "another voter"


@topics.command("delete", epilog=examples("topics delete", "orders.created orders.cancelled --addr 10.0.0.1:17946"))
@click.argument("topics", nargs=-1, required=True, metavar="TOPIC...")
@target_options("15s")
@OUTPUT
def delete_topics(target: Target, topics: Sequence[str], output: str | None) -> None:
    """Delete all records of some topics, on all servers of the quorum.

    This also deletes records that a handler has not received yet. If you publish on a deleted topic again, its sequence numbers continue.
    """
    _show_change("delete-topics", " ".join(topics), _change(target, "delete-topics", {"topics": list(topics)}), output)


@topics.command("forget", epilog=examples("topics forget", "billing", "audit --addr 10.0.0.2:17946"))
@click.argument("name")
@target_options("15s")
@OUTPUT
def forget_position(target: Target, name: str, output: str | None) -> None:
    """Stop holding records for a function, actor or handler that you have removed.

    NAME is its name, or '' for the main handler. The records beyond the retention are deleted, and its topics take publishes again.
    A position with each="node" is forgotten only on the node at --addr. If the code returns, it continues with the retained records.
    """
    answer = target.post("forget-position", {"name": name})
    _show_change("forget", name, answer, output, lambda: f"{name or 'the main handler'} holds no records now")


@topics.command(
    "retain",
    epilog=examples("topics retain", "'*' --bytes 50MB", "'logs.*' --records 1000 --age 24h", "'logs.*' --reset"),
)
@click.argument("pattern")
@flag("records", "Number of records to keep in each topic.", variable=False, type=click.IntRange(min=1), metavar="N")
@flag("bytes", "Bytes to keep in each topic, for example 512MB.", variable=False, type=Size(), metavar="SIZE")
@flag("age", "Age at which records are removed, with a unit. 0 means no limit.", variable=False, metavar="DURATION")
@flag("reset", "Remove the rule for this pattern.", variable=False, is_flag=True)
@target_options("15s")
@OUTPUT
def retain_topics(target: Target, pattern: str, age: str | None, reset: bool, output: str | None, **limits: int | None) -> None:
    """Change the retention of topics, on all servers of the quorum.

    The rule takes effect immediately, and overrides the configuration of the servers.
    PATTERN is a topic, and may contain * and ?. If several patterns match a topic, the longest pattern applies.
    """
    from coterie.actors.runtime.durations import age_seconds

    body: dict[str, object] = {"pattern": pattern, **{name: limit for name, limit in limits.items() if limit is not None}}
    if age is not None:
        try:
            age_seconds(age)
        except ValueError as error:
            raise CommandError(f"--age {age!r}: {error}") from None
        body["age"] = age
    if reset is not (len(body) == 1):
        raise CommandError("give --records, --bytes or --age, or only --reset")
    _show_change("set-retention", pattern, _change(target, "set-retention", body), output)


@topics.command("retry", epilog=examples("topics retry", "", "orders.created --name book"))
@click.argument("topic", required=False)
@flag("name", "Only for this function or handler.", variable=False, metavar="NAME")
@target_options("15s")
@OUTPUT
def retry_records(target: Target, topic: str | None, name: str | None, output: str | None) -> None:
    """Retry failing records now, instead of after their pauses.

    This applies to the functions and handlers of all nodes. Without TOPIC, it applies to all topics.
    """
    answer = target.post("retry-records", {"topic": topic, "name": name}, repeatable=True)
    _show_change("retry-records", topic or "", answer, output, lambda: "the failing records run again now")


@topics.command("skip", epilog=examples("topics skip", "orders.created 17 --name book"))
@click.argument("topic")
@click.argument("seq", type=click.IntRange(min=1))
@flag("name", "The function or handler that fails. Default: the main handler.", variable=False, metavar="NAME")
@target_options("15s")
@OUTPUT
def skip_record(target: Target, topic: str, seq: int, name: str | None, output: str | None) -> None:
    """Set a record aside as a dead letter, for one function or handler.

    The warning in the status has this command with its values. The skip holds on all nodes, and for later replays. It is safe to repeat.
    """
    answer = target.post("skip-record", {"topic": topic, "seq": seq, "name": name}, repeatable=True)
    letter = f", and is dead letter {answer['letter']}" if answer.get("letter") else ""
    _show_change("skip-record", f"{topic} {seq}", answer, output, lambda: f"{topic} seq {seq} is skipped{letter}")


def _change(target: Target, operation: str, body: Document) -> Document:
    """Request a change.

    If the node answers with the address of another leader, sends the request to that leader, but only once.
    """
    answer = target.post(operation, body)
    leader = answer.get("leader")
    if not answer.get("accepted") and leader and [leader] != list(map(format_address, target.addrs)):
        answer = target.at(leader).post(operation, body)
    return answer


def _change_with_retries(target: Target, operation: str, body: Document, timeout: float) -> Document:
    """Repeat `_change` until the change is accepted or refused for good.

    Stops after `timeout` seconds. Prints the reason for a retry if it is new.
    """
    until, printed = time.monotonic() + timeout, ""
    while True:
        try:
            answer = _change(target, operation, body)
            reason = "" if answer.get("accepted") else str(answer.get("error"))
            final = not reason or not (answer.get("kind") in RETRYABLE or "leader" in answer)
        except NoAnswer as error:
            if time.monotonic() + RETRY_INTERVAL >= until:
                raise
            reason, final = str(error), False
        if final or time.monotonic() + RETRY_INTERVAL >= until:
            return answer
        if reason != printed:
            printed = reason
            print_note(f"{operation} {body['id']}: {reason}; retrying")
        time.sleep(RETRY_INTERVAL)


def _show_change(operation: str, what: str, answer: Document, output: str | None, done: Callable[[], str] | None = None) -> None:
    """Print the answer to a change. Raises CommandError for a refusal.

    Args:
        done: Returns a human-readable description of the change.
    """
    if not as_table(output):
        print_json(answer)
    elif answer.get("accepted"):
        print_line(done() if done is not None else f"{operation}: {what} accepted")
    if not answer.get("accepted"):
        raise refusal(f"{operation} {what}".rstrip(), answer)


def refusal(what: str, answer: Document) -> CommandError:
    """Return the exception that ends a command after a refusal."""
    return CommandError(f"{what}: {answer.get('error') or answer}", FAILED if answer.get("kind") in RETRYABLE else REFUSED)


COMMANDS: Final = (status, members, topics, raft, events, probe, join, leave, transfer)
