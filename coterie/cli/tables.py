"""Formats the answers of `coterie` as tables.

The argument of each view is the document that the command would print as JSON, escaped by `output.for_table`.

If a table is too wide for the terminal, a narrower layout replaces it. An address is never split over two lines, so that you can copy it.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Iterable
from datetime import timedelta

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.measure import Measurement
from rich.padding import Padding
from rich.table import Column, Table
from rich.text import Text

from coterie.cli.output import FAILED, OK, REFUSED, Document, format_value, is_celery, named, printable, program, status_code
from coterie.transport.state_json import state_as_json

_VERDICTS = {OK: ("healthy", "green"), REFUSED: ("degraded", "bold yellow"), FAILED: ("no quorum", "bold red")}
_COLOURS = {"alive": "green", "suspect": "yellow", "failed": "red", "unknown": "red", "left": "dim"}
_RUN_COLOURS = {"succeeded": "green", "running": "cyan", "requested": "cyan", "skipped": "yellow", "cancelled": "yellow", "none": "dim"}
_ADDRESSES = ("raft", "gossip", "mgmt")
_LAST_DATE = 1 << 38  # Unix seconds
_UNLIMITED = 100_000  # columns
_SEED_STATES_OK = ("reached", "this node", "not dialled yet")
_SHOWN_JOBS = _SHOWN_QUEUES = 10  # in a status
_INTERNAL = "coterie."  # how the names of coterie's own topics begin
_PREVIEW = 40  # characters of a dead letter's data


def terminal() -> Console:
    """Return a console that takes names such as `[red]` or `:x:` literally."""
    return Console(highlight=False, markup=False, emoji=False)


def show(view: RenderableType, console: Console | None = None) -> None:
    (console or terminal()).print(view)


class FirstFit:
    """Shows a table if the terminal is wide enough. Otherwise, shows `narrower`."""

    def __init__(self, table: Table, narrower: RenderableType) -> None:
        self._table, self._narrower = table, narrower

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        natural = Measurement.get(console, options.update(max_width=_UNLIMITED), self._table).maximum
        yield self._table if natural <= options.max_width else self._narrower


def _table(*columns: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        table.add_column(column, overflow="fold")
    return table


def _facts(rows: Iterable[tuple[str, object]]) -> Table:
    """Return a table with a name and a value in each row."""
    table = Table.grid(padding=(0, 2))
    for name, value in rows:
        table.add_row(Text(name, "dim"), Text(str(value)))
    return table


# -- a cluster ------------------------------------------------------------------------------------------------------------------------


def status_view(document: Document) -> RenderableType:
    """Format the answer of GET /status."""
    parts: list[RenderableType] = [_heading(document), _members(document)]
    if topics := [topic for topic in document.get("Topics") or () if not topic["Topic"].startswith(_INTERNAL)]:
        parts.append(_delivered(topics, _answered_by(document)))
    if actors := [actor for actor in document.get("Actors") or () if actor["Kind"] != "function"]:
        running = sum(actor["Condition"] == "running" for actor in actors)
        parts.append(Text(f"actors: {running} of {len(actors)} running; see {program()} actors"))
    if jobs := document.get("Jobs"):
        parts.append(_jobs(jobs))
    if queues := document.get("Tasks"):
        parts.append(_busiest_queues(queues))
    if stores := document.get("Stores"):
        parts.append(_stores_line(stores))
    if checks := document.get("LastChecks"):
        parts.append(Text("files last checked: " + ", ".join(f"{node} at {_moment(moment)}" for node, moment in checks.items())))
    # A seed that is alive again still has the error of the last attempt to reach it, so don't show that error.
    live = {member.get("Addr") for member in document.get("Members") or () if member.get("State", "alive") == "alive"}
    seeds = document.get("Seeds") or {}
    if failed := {seed: state for seed, state in seeds.items() if state not in _SEED_STATES_OK and seed not in live}:
        parts.append(_seeds(failed))
    if letters := document.get("DeadLetters"):
        counts = ", ".join(f"{count} of {topic}" for topic, count in letters.items())
        parts.append(Text(f"dead letters: {counts}; see {program()} dead-letters", "yellow"))
    return Group(*parts, *_warnings(document))


def members_view(document: Document) -> RenderableType:
    return Group(_members(document), *_warnings(document))


def topics_view(document: Document) -> RenderableType:
    """Format the document of `coterie topics`."""
    if not document["Topics"]:
        return Text(next(iter(document.get("Warnings") or ()), "nothing has been published yet"))
    delivered = f"delivered on {_answered_by(document)}"
    table = _table("topic", "seq", delivered, "retained", "bytes", "keeps", "acked", "lag")
    narrower = _table("topic", "seq", delivered, "retained", "lag")
    for topic in document["Topics"]:
        acked, lag = topic.get("Acked") or {}, topic["Lag"]
        behind = Text(", ".join(f"{node} {records}" for node, records in lag.items() if records), "yellow")
        narrower.add_row(Text(topic["Topic"]), str(topic["Seq"]), str(topic["Delivered"]), str(topic["Retained"]), behind)
        table.add_row(
            Text(topic["Topic"]),
            str(topic["Seq"]),
            str(topic["Delivered"]),
            f"{topic['Retained']} (from {topic['RetainedFrom']})" if topic["Retained"] else "0",
            str(topic.get("Bytes", "")),
            _limits(topic.get("Retention") or {}),
            Text("\n".join(f"{node} {seq}" for node, seq in acked.items())),
            Text("\n").join(Text(f"{node} {behind}", "yellow" if behind else "") for node, behind in lag.items()),
        )
    more = document.get("TopicsLeftOut")
    fitting = FirstFit(table, Group(narrower, Text("a wider terminal shows sizes and limits", "dim")))
    return Group(fitting, Text(f"and {more} more topics", "dim")) if more else fitting


def _jobs(jobs: list[Document]) -> RenderableType:
    """Format the jobs in a status. `jobs_view` shows more of them."""
    table = _table("job", "next", "last success", "last run")
    for job in jobs[:_SHOWN_JOBS]:
        table.add_row(Text(job["Name"]), _next(job), _moment(job["LastSuccess"]), _outcome(job["LastOutcome"] or "none"))
    more = len(jobs) - _SHOWN_JOBS
    return Group(table, Text(f"and {more} more jobs; see {program()} jobs", "dim")) if more > 0 else table


def _next(job: Document) -> str:
    if job.get("Paused"):  # older nodes don't say
        return "paused"
    if not job["Processes"]:
        return "no process runs it"
    return "always runs" if job["Schedule"] == "always" else _moment(job["Next"])


def _outcome(outcome: str) -> Text:
    return Text(outcome, _RUN_COLOURS.get(outcome, "red"))


def actors_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors`."""
    if not document["Actors"]:
        return Text("no actors")
    table = _table("actor", "kind", "host", "condition", "waiting", "state")
    lines: list[RenderableType] = []
    notes: list[RenderableType] = []
    for actor in document["Actors"]:
        name = Text(actor["Name"], "bold")
        condition = Text(actor["Condition"], "red" if actor["Problems"] else "green" if actor["Condition"] == "running" else "yellow")
        host = actor["Host"] or "-"
        waiting = "-" if actor["Waiting"] is None else f"{actor['Waiting']}{' (full)' if 'full' in actor['Problems'] else ''}"
        size = "-" if actor["StateBytes"] is None else _size(actor["StateBytes"])
        table.add_row(name, actor["Kind"], Text(host), condition, waiting, size)
        lines.append(Text.assemble(name, "  ", condition, f", host {host}, waiting {waiting}, state {size}"))
        if totals := _actor_totals(actor):
            notes.append(Text.assemble(name, f"  {totals}"))
        if actor["LastError"]:
            notes.append(Text.assemble(name, f"  last error, {_moment(actor['LastErrorAt'])}: {actor['LastError']}"))
        if actor["Missed"]:
            notes.append(Text.assemble(name, f"  missed {actor['Missed']} in all, most recently {actor['Gap']}"))
    return Group(FirstFit(table, Group(*lines)), *([Text(), *notes] if notes else []))


def _actor_totals(actor: Document) -> str:
    """Describe an actor's keys, timers and delays. Nodes before 0.7.0 report none."""
    parts = []
    if actor.get("Keys") is not None:
        parts.append(f"keys: {actor['Keys']:,} stored, {actor['ActiveKeys']:,} active, {actor['StuckKeys']:,} stuck")
    if actor.get("Rows") is not None:
        budget = f" of {_size(actor['RowBudget'])}" if actor["RowBudget"] else ""
        parts.append(f"rows: {actor['Rows']:,}, {_size(actor['RowBytes'])}{budget}")
    if actor.get("WaitsFor"):
        asking = (
            "waits" if actor["AskingKeys"] is None else "1 key waits" if actor["AskingKeys"] == 1 else f"{actor['AskingKeys']:,} keys wait"
        )
        parts.append(f"{asking} for {', '.join(actor['WaitsFor'])}; oldest ask: {_span(actor['OldestAsk'])}")
    if actor.get("Timers"):
        parts.append(f"timers: {actor['Timers']:,}" + (f", {_span(actor['TimerDelay'])} late" if actor["TimerDelay"] >= 1 else ""))
    if (actor.get("OldestWait") or 0) >= 1:
        parts.append(f"oldest wait: {_span(actor['OldestWait'])}")
    if actor.get("DeadLetters"):
        parts.append(f"dead letters: {actor['DeadLetters']:,}")
    return "; ".join(parts)


def _span(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))


def keys_view(document: Document) -> RenderableType:
    """Format the answer of GET /actor-keys."""
    if not document["keys"]:
        return Text("no keys")
    table = _table("key", "state", "timers", "waiting", "condition")
    lines: list[RenderableType] = []
    for key in document["keys"]:
        size = "-" if key["stateBytes"] is None else _size(key["stateBytes"])
        if "rowBytes" in key:
            size += f", rows {key['rowCount']:,} ({_size(key['rowBytes'])})"
        condition = "\n".join([_key_condition(key), *(f"waits for {each}" for each in _callees(key))])
        table.add_row(*map(Text, (key["key"], size, str(key["timerCount"]), str(key["waiting"]), condition)))
        facts = f"state {size}, timers {key['timerCount']}, waiting {key['waiting']}\n{condition}"
        lines += [Text(key["key"], "bold"), Padding(Text(facts), (0, 0, 0, 2))]
    keys = FirstFit(table, Group(*lines))
    return Group(keys, Text("there may be more keys: give a higher --limit, or --after", "dim")) if document["next"] else keys


def _key_condition(key: Document) -> str:
    if key["node"]:
        condition = f"active on {key['node']} since {_moment(key['activeSince'])}"
    elif key.get("needsRetry"):
        condition = f"waits for `{program()} actors retry`"
    elif key["retryAt"]:
        condition = f"next attempt (number {key['failures'] + 1}) at {_moment(key['retryAt'])}"
    else:
        condition = "waiting" if key["waiting"] else "idle"
    return f"{condition}; last error: {key['reason']}" if key["reason"] else condition


def _callees(document: Document) -> list[str]:
    """Describe the asks for which a key or a named actor waits."""
    lines = []
    for each in document["waitsFor"]:
        key = "" if each["key"] is None else f", key {each['key']}"
        lines.append(f"{each['actor']}{key}, method {each['method'] or 'on_receive'}, since {_moment(each['since'])}")
    return lines


def key_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors show`."""
    table = _table("timer", "due", "every", "calls", "data")
    for timer in document["timers"]:
        # `at` may be later than any date that the platform can format.
        due = "in the mailbox" if timer["inMailbox"] else _moment(timer["due"]) if timer["due"] < _LAST_DATE else "never"
        arguments = ", ".join(f"{each['name']}={format_value(each)}" for each in timer["arguments"] or ())
        data = arguments.encode() if timer["method"] else base64.b64decode(timer["data"])
        every = f"{timer['every']:.10g} s" if timer["every"] else f"{timer.get('cron', '')} {timer.get('tz', '')}".strip()
        table.add_row(*map(Text, (timer["name"], due, every, timer["method"] or "on_receive", _preview(data))))
    lists = Group(table if document["timers"] else Text("no timers"), *_message_lines(document), *_outcome_lines(document))
    waits = (*_activity_facts(document), *(("waits for", each) for each in _callees(document)))
    if "key" not in document:
        return Group(_facts(waits), Text(), lists) if waits else lists
    state = "-" if document["data"] is None else f"{_preview(base64.b64decode(document['data']))} ({_size(document['stateBytes'])})"
    state = "destroyed by damage on a disk" if "lost" in document else state
    facts = ("key", document["key"]), ("condition", _key_condition(document)), ("waiting", document["waiting"]), ("state", state)
    rows = (Group(Text(), rows_view(each, is_whole=False)) for each in document.get("rows", ()))
    return Group(_facts((*facts, *waits)), Text(), lists, *rows)


def rows_view(document: Document, is_whole: bool = True) -> RenderableType:
    """Format the answer of GET /actor-rows."""
    last = "" if document["last"] is None else f", last number {document['last']}"
    lost = "; damage on a disk has destroyed some" if document["lost"] else ""
    title = Text(f"rows {document['name']}: {document['count']:,} ({_size(document['bytes'])}){last}{lost}")
    table = _table("id", "value")
    for each in document["items"]:
        value = state_as_json(base64.b64decode(each["data"]))
        table.add_row(Text(str(each["id"])), Text(value.decode() if is_whole else _preview(value), overflow="fold"))
    return Group(title, table) if document["items"] else title


def history_view(document: Document) -> RenderableType:
    """Format the answer of GET /actor-history."""
    table = _table("record", "time", "key", "call", "outcome", "state")
    for each in document["records"]:
        outcome = "; ".join(filter(None, (each["outcome"], each["error"], *each["findings"])))
        cells = (each["id"], _moment(each["time"]), each["key"] or "", _past_call(each, 60), outcome, _past_state(each, 60))
        table.add_row(*(Text(cell, overflow="fold") for cell in cells))
    notice = [Text(document["notice"])] if document["notice"] else []
    return Group(table if document["records"] else Text("no records"), *notice)


def record_view(document: Document) -> RenderableType:
    """Format the only record in an answer of GET /actor-history."""
    record = document["records"][0]
    facts = {
        "key": record["key"],
        "call": _past_call(record),
        "sender": " ".join(filter(None, (record["sender"][name] for name in ("kind", "name", "key")))),
        "message id": record["messageId"],
        "trace": record["traceId"],
        "arrived": record["arrived"] and _moment(record["arrived"]),
        record["outcome"]: _moment(record["time"]),
        "error": record["error"],
        "suspect": "; ".join(record["findings"]),
        "reply": _past_value(record["reply"]),
        "state": _past_state(record),
        "changed rows": record["changedRows"],
        "timers": ", ".join(f"{each['change']} {each['name']}" for each in record["timers"]),
        "unlisted attempts": record["unlistedAttempts"],
        "unlisted steps": record["unlistedSteps"],
    }
    table = _table("part", "seconds", "outcome", "result")
    for each in record["attempts"] + record["steps"]:
        name = " ".join(str(word) for word in (each.get("kind", "attempt"), *map(each.get, ("number", "actor", "key", "name"))) if word)
        outcome = each["outcome"] + (" in an earlier attempt" if each.get("earlier") else "")
        outcome += f" (began {each['starts']} times)" if each.get("starts", 1) > 1 else ""
        cells = (
            name,
            "" if each["seconds"] is None else f"{each['seconds']:.3f}",
            outcome,
            _past_value(each.get("result")) or each["error"],
        )
        table.add_row(*(Text(cell or "", overflow="fold") for cell in cells))
    return Group(_facts((name, value) for name, value in facts.items() if value), *([table] if table.rows else []))


def _past_value(value: Document | None, most: int | None = None) -> str:
    if value is None:
        return ""
    text: str = value["text"][:most]
    return text + "…" if value["cut"] or text != value["text"] else text


def _past_call(record: Document, most: int | None = None) -> str:
    if record["kind"] == "operator":
        return "an operator"
    return f"{record['method'] or 'on_receive'}({_past_value(record['arguments'], most) if record['hasValues'] else '…'})"


def _past_state(record: Document, most: int | None = None) -> str:
    if record["deletedKey"]:
        return "deleted"
    if record["changedRows"] is None or not record["hasValues"]:
        return "unknown"
    return "unchanged" if record["state"] is None else _past_value(record["state"], most)


def _activity_facts(document: Document) -> list[tuple[str, object]]:
    """Return the facts that nodes before 0.8.0 don't report."""
    facts = {
        "revision": document.get("revision"),
        "paused": document.get("paused") and f"until `{program()} actors resume`",
        "running": document.get("running"),
        "host": document.get("pid") and f"{document['node']}, process {document['pid']}",
    }
    return [(name, value) for name, value in facts.items() if value]


def _message_lines(document: Document) -> list[RenderableType]:
    if not document.get("messages"):
        return []
    table = _table("id", "arrived", "kind", "message")
    for each in document["messages"]:
        kind = "cancelled" if each.get("cancelled") else "ask" if each["ask"] else "tell"
        table.add_row(*map(Text, (each.get("id", "-"), _moment(each["time"]), kind, _call(each))))
    more = document["waiting"] - len(document["messages"])
    return [Text(), table, *([Text(f"and {more:,} more", "dim")] if more else [])]


def _outcome_lines(document: Document) -> list[RenderableType]:
    if not document.get("outcomes"):
        return []
    table = _table("message", "kept by", "kind", "name", "callee", "condition")
    for each in document["outcomes"]:
        message = f"{each['topic'] or 'mailbox'} {each['seq']}"
        callee = (each["actor"] or "") + (f", key {each['key']}" if each["key"] else "")
        condition = each.get("failure") or (f"failed: {each['error']}" if "error" in each else each["condition"])
        table.add_row(*map(Text, (message, each["keptBy"], each["kind"], each["name"] or "-", callee, condition)))
    return [Text(), table, *([Text("further outcomes are not shown")] if document["moreOutcomes"] else [])]


def jobs_view(document: Document) -> RenderableType:
    """Format the document of `coterie jobs`."""
    if not document["Jobs"]:
        return Text("no jobs")
    table = _table("job", "schedule", "processes", "next", "last success", "latest runs")
    lines: list[RenderableType] = []
    for job in document["Jobs"]:
        runs = Text("\n").join(map(_run, job["Runs"])) if job["Runs"] else Text("none", "dim")
        name, schedule, processes, success = Text(job["Name"], "bold"), job["Schedule"], str(job["Processes"]), _moment(job["LastSuccess"])
        table.add_row(name, Text(schedule), processes, _next(job), success, runs)
        next_run = _next(job) if schedule == "always" or not job["Processes"] or job.get("Paused") else f"{schedule}, next {_next(job)}"
        lines += [Text.assemble(name, f"  {next_run}, last success {success}"), Padding(runs, (0, 0, 0, 2))]
    return FirstFit(table, Group(*lines))


def _run(run: Document) -> Text:
    again = f", attempt {run['Attempt']}" if run["Attempt"] > 1 else ""
    reason = f": {run['Text']}" if run["Text"] else ""
    where = (f" on {run['Node']}" if run["Node"] else "") + (f", process {run['Pid']}" if run.get("Pid") else "")
    asked = ", asked to stop" if run.get("Cancelled") and run["Outcome"] == "running" else ""
    return Text.assemble(f"{_moment(run['Due'])} ", _outcome(run["Outcome"]), f"{where}{again}{asked}{reason}")


def _moment(seconds: float | None) -> str:
    return "never" if seconds is None else time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(seconds))


def _limits(limits: Document) -> str:
    age = limits.get("Age")
    return "\n".join(
        part
        for part in (
            f"{limits['Records']} records" if limits.get("Records") else "",
            f"{limits['Bytes']} bytes" if limits.get("Bytes") else "",
            f"{age:g} s" if age else "",
        )
        if part
    )


def _heading(document: Document) -> Text:
    return Text.assemble(
        _VERDICTS[status_code(document)] if document.get("LeaderID") else ("no leader", "bold red"),
        f"  leader {document.get('LeaderID') or 'none'}",
        f" at {document['LeaderAddr']}" if document.get("LeaderAddr") else "",
        f"  term {document.get('Term', 0)}",
        f"  answered by {document['AnsweredBy']}" if document.get("AnsweredBy") else "",
    )


def _warnings(document: Document) -> list[RenderableType]:
    return [
        *(Text(f"warning: {named(str(warning))}", "yellow") for warning in document.get("Warnings") or ()),
        *(Text(f"notice: {named(str(notice))}", "dim") for notice in document.get("Notices") or ()),
    ]


def _members(document: Document) -> RenderableType:
    rows: list[tuple[Text | str, ...]] = []
    for row in document.get("Members") or ():
        name, state, suffrage, match, heard = _state(row, document.get("LeaderID"))
        addresses = (row.get("RaftAddr", ""), row.get("Addr", ""), (row.get("Meta") or {}).get("mgmt", ""))
        rows.append((name, state, suffrage, *map(Text, addresses), match, heard))
    return _with_addresses(("member", "state", "suffrage", *_ADDRESSES, "match", "heard"), rows, slice(3, 6))


def _with_addresses(columns: tuple[str, ...], rows: list[tuple[Text | str, ...]], where: slice) -> RenderableType:
    """Return one table, or several narrower tables if the terminal is too narrow.

    Args:
        where: The columns with addresses.
    """
    wide, narrow = _table(*columns), _table(*columns[: where.start], *columns[where.stop :])
    addresses, lines = _table(columns[0], *columns[where]), _table(columns[0], "", "address")
    for row in rows:
        wide.add_row(*row)
        narrow.add_row(*row[: where.start], *row[where.stop :])
        addresses.add_row(row[0], *row[where])
        for number, (kind, address) in enumerate(zip(columns[where], row[where], strict=True)):
            lines.add_row("" if number else row[0], Text(kind, "dim"), address)
    return FirstFit(wide, Group(narrow, FirstFit(addresses, lines)))


def _state(row: Document, leader: str | None) -> tuple[Text, Text, Text, str, str]:
    """Return the cells of a member.

    They are its name, state, suffrage, match index and last contact.
    """
    state, leads, contact = row.get("State", "alive"), row["ID"] == leader, row.get("LastContact")
    return (
        Text(row["ID"], "bold" if leads else ""),
        Text(state, _COLOURS.get(state, "")),
        Text("leader" if leads else row.get("Suffrage", "")),
        "" if row.get("MatchIndex") is None else str(row["MatchIndex"]),
        "" if contact is None else f"{contact:.1f} s ago",
    )


def _answered_by(document: Document) -> str:
    return document.get("AnsweredBy") or "this node"


def _delivered(topics: list[Document], answered_by: str) -> Table:
    table = _table("topic", "seq", f"delivered on {answered_by}", "retained from", "slowest")
    for topic in topics:
        acked = topic.get("Acked") or {}
        slowest = min(acked, key=lambda node: acked[node], default="")
        table.add_row(
            Text(topic["Topic"]),
            str(topic["Seq"]),
            str(topic["Delivered"]),
            str(topic["RetainedFrom"]),
            Text(f"{slowest} at {acked[slowest]}" if slowest else ""),
        )
    return table


def _seeds(seeds: dict[str, str]) -> Table:
    table = _table("seed", "last attempt")
    for seed, state in seeds.items():
        table.add_row(Text(seed), Text(state, "yellow"))
    return table


def raft_view(document: Document) -> RenderableType:
    """Format the document of `coterie raft`."""
    heading = Text.assemble(
        (document["Node"], "bold"), f"  {document['Role']}  term {document['Term']}  leader {document['LeaderID'] or 'none'}"
    )
    columns = ("server", "address", "suffrage", "state", "match", "lag", "in flight", "heard")
    servers = _with_addresses(columns, [_server_cells(server) for server in document["Servers"]], slice(1, 2))
    seen_by = Text(f"servers, as {document['ServersBy']} sees them", "dim")
    return Group(heading, _facts(_raft_facts(document)), Text(), seen_by, servers)


def _raft_facts(document: Document) -> list[tuple[str, object]]:
    fsync, snapshot, size = document["Fsync"], document["SnapshotIndex"], document["LogBytes"]
    times = "none yet"
    if fsync["Count"]:
        bounds = [("median", fsync["MedianBelow"]), ("99 %", fsync["P99Below"])]
        below = ", ".join(f"{name} below {bound * 1000:g} ms" for name, bound in bounds if bound is not None)
        times = f"{fsync['Count']}, mean {fsync['Mean'] * 1000:.2f} ms" + (f", {below}" if below else "")
    return [
        ("log", f"entries {document['FirstIndex']}..{document['LastIndex']}, the last of term {document['LastTerm']}"),
        ("stored", document["StoredIndex"]),
        ("committed", document["CommitIndex"]),
        ("applied", document["AppliedIndex"]),
        ("compacted to", f"{snapshot} (term {document['SnapshotTerm']})" if snapshot else "nothing"),
        ("configuration", f"entry {document['ConfigurationIndex']}"),
        ("voted for", document["VotedFor"] or "no server in this term"),
        ("file", "none: all in memory" if size is None else f"{size / (1 << 20):.1f} MiB"),
        ("syncs", times),
    ]


def _server_cells(server: Document) -> tuple[Text | str, ...]:
    contact, state = server["LastContact"], server["State"]
    match, lag = ("" if server[key] is None else str(server[key]) for key in ("MatchIndex", "Lag"))
    return (
        Text(server["ID"], "bold" if state == "leader" else ""),
        Text(server["Address"]),
        Text(server["Suffrage"] + (", leaving" if server["Leaving"] else "")),
        Text(state, {"unreachable": "red", "snapshot": "yellow", "probe": "yellow", "leader": "bold"}.get(state, "")),
        match,
        lag,
        str(server["Inflight"] or ""),
        "" if contact is None else f"{contact:.1f} s ago",
    )


def letters_view(document: Document) -> RenderableType:
    """Format the answer of GET /dead-letters."""
    if not document["letters"]:
        return Text("no dead letters")
    table = _table("letter", "time", "topic", "seq", "node", "attempts", "reason", "data")
    lines: list[RenderableType] = []
    for letter in document["letters"]:
        at = _moment(letter["time"])
        number, topic, seq, node, attempts = (str(letter[field]) for field in ("letter", "topic", "seq", "node", "attempts"))
        if letter.get("handler"):
            node = f"{node}/{letter['handler']}"
        if letter.get("key"):
            topic = f"{topic} key {letter['key']}"
        if letter.get("fate"):
            number = f"{number} ({letter['fate']})"
        reason = letter["reason"]
        data = _call(letter)
        table.add_row(*map(Text, (number, at, topic, seq, node, attempts, reason, data)))
        head = Text.assemble((f"letter {number}", "bold"), f"  {topic} seq {seq}  on {node}, {attempts} attempts, {at}")
        lines += [head, Padding(Text(reason), (0, 0, 0, 2)), Padding(Text(data, "dim"), (0, 0, 0, 2))]
    letters = FirstFit(table, Group(*lines))
    return Group(letters, Text("there are older letters: give a higher --limit", "dim")) if document.get("next") else letters


def open_letters_view(document: Document) -> RenderableType:
    """Format the answer of GET /actor-letters."""
    if not document["letters"]:
        return Text(f"none of the {document['total']:,} open letters matches" if document["total"] else "no open letters")
    table = _table("letter", "time", "key", "message", "reason")
    lines: list[RenderableType] = []
    for letter in document["letters"]:
        number = str(letter["letter"] or "-")
        table.add_row(*map(Text, (number, _moment(letter["time"]), letter["key"], _call(letter), letter["reason"])))
        lines.append(Text.assemble((f"letter {number}", "bold"), f"  {letter['key']}  {_moment(letter['time'])}"))
        lines.append(Padding(Text(f"{_call(letter)}\n{letter['reason']}"), (0, 0, 0, 2)))
    more = "; for more, give a higher --limit" if document["next"] else ""
    return Group(FirstFit(table, Group(*lines)), Text(f"{len(document['letters']):,} of {document['total']:,} open letters{more}", "dim"))


def _call(message: Document) -> str:
    """Describe a letter or a waiting message. Nodes before 0.8.0 name no method."""
    data = base64.b64decode(message["data"])
    if message.get("arguments") is not None:
        data = ", ".join(f"{each['name']}={format_value(each)}" for each in message["arguments"]).encode()
    label = message.get("method") or message.get("class")
    return f"{label}({_preview(data)})" if label else _preview(data)


def maps_view(document: Document) -> RenderableType:
    """Format the answer of GET /maps."""
    if not document["maps"]:
        return Text("no maps")
    table = _table("map", "keys")
    for row in document["maps"]:
        table.add_row(Text(row["map"]), Text(str(row["keys"])))
    return table


def map_view(document: Document) -> RenderableType:
    """Format the answer of GET /map."""
    if not document["items"]:
        return Text("no keys")
    table = _table("key", "value", "revision", "ttl")
    for item in document["items"]:
        value = format_value(item)
        table.add_row(*map(Text, (item["key"], value, str(item["revision"]), f"{item['ttl']:g} s" if "ttl" in item else "")))
    return table


def stores_view(document: Document) -> RenderableType:
    """Format the document of `coterie stores`."""
    if not document["Stores"]:
        return Text("no stores")
    table = _table("store", "keys", "size", "budget", "dropped", "open groups")
    for store in document["Stores"]:
        groups = f"{store['Groups']:,} ({_size(store['GroupsUsed'])})" if store["Groups"] else "0"
        sizes = _size(store["Used"]), _size(store["Budget"])
        table.add_row(Text(store["Name"], "bold"), f"{store['Keys']:,}", *sizes, f"{store['Dropped']:,}", groups)
    return table


def _stores_line(stores: list[Document]) -> Text:
    """Return the line of the status, which names the largest store."""
    largest = stores[0]
    others = f"; for the others, see {program()} stores" if len(stores) > 1 else ""
    return Text(f"stores: {largest['Name']} has {_size(largest['Used'])} of {_size(largest['Budget'])}{others}")


def cache_view(document: Document) -> RenderableType:
    """Format the document of `coterie cache`."""
    counts = [(name.lower(), f"{document[name]:,}") for name in ("Keys", "Hits", "Misses", "Evictions", "Expired")]
    facts = _facts([("memory", f"{_size(document['Used'])} of {_size(document['Limit'])}"), *counts])
    table = _table("cache", "keys", "memory")
    for cache in document["Caches"]:
        table.add_row(Text(cache["Name"], "bold"), f"{cache['Keys']:,}", _size(cache["Used"]))
    nodes = _table("broadcasts of", "listeners", "sent", "delivered", "dropped")
    for node in document["Broadcasts"]:
        nodes.add_row(Text(node["Node"], "bold"), *(f"{node[name]:,}" for name in ("Listeners", "Sent", "Delivered", "Dropped")))
    return Group(facts, *(part for each in (table, nodes) if each.rows for part in (Text(), each)))


def locks_view(document: Document) -> RenderableType:
    """Format the answer of GET /locks."""
    if not document["locks"]:
        return Text("no locks are held")
    table = _table("lock", "held by", "process", "since", "token", "timeout", "waiting")
    lines: list[RenderableType] = []
    for lock in document["locks"]:
        since, token = _moment(lock["since"]), str(lock["token"])
        waiting = ", ".join(place["node"] for place in lock["queue"])
        timeout = f"{lock['timeout']:.10g} s" if lock.get("timeout") else ""  # nodes before 0.6.0 report none
        table.add_row(*map(Text, (lock["lock"], lock["node"], lock["process"], since, token, timeout, waiting)))
        holder = f"held by {lock['node']}, process {lock['process']}\nsince {since}, token {token}"
        holder += f", timeout {timeout}" if timeout else ""
        lines += [Text(lock["lock"], "bold"), Padding(Text(holder + (f"\nwaiting: {waiting}" if waiting else "")), (0, 0, 0, 2))]
    return FirstFit(table, Group(*lines))


def _preview(data: bytes) -> str:
    """Return the start of the data as text, without control characters."""
    text = printable(data[: 4 * _PREVIEW].decode(errors="replace"))
    return text if len(data) <= _PREVIEW and len(text) <= _PREVIEW else text[: _PREVIEW - 1] + "…"


# -- tasks ----------------------------------------------------------------------------------------------------------------------------


def _busiest_queues(queues: list[Document]) -> RenderableType:
    chosen = sorted(queues, key=lambda queue: (-(queue["Oldest"] or 0), -queue["Failed"], -queue["Running"]))[:_SHOWN_QUEUES]
    table, more = queues_view({"Tasks": [queue for queue in queues if queue in chosen]}), len(queues) - len(chosen)
    return Group(table, Text(f"and {more} more; see {program()} tasks", "dim")) if more else table


def queues_view(document: Document) -> RenderableType:
    """Format the document of `coterie tasks`."""
    if not document["Tasks"]:
        return Text("no tasks")
    functions = [queue for queue in document["Tasks"] if not is_celery(queue.get("Queue"))]
    of_celery = [queue for queue in document["Tasks"] if is_celery(queue.get("Queue"))]
    several = any(queue.get("Queue", "default") != "default" for queue in functions)  # older nodes don't say
    tables = _queue_table("task", functions, several), _queue_table("queue", of_celery, several=False)
    return Group(*(table for table in tables if table.rows))


def _queue_table(heading: str, queues: list[Document], several: bool) -> Table:
    """Return a row for each name. If `several`, a second column has its queue."""
    # The broker doesn't see whether Celery's tasks run or raise.
    states = ("unacked", "rejected") if heading == "queue" else ("running", "failed")
    table = _table(heading, *["queue"] * several, "waiting", "oldest", "delayed", *states, "workers")
    for queue in queues:
        progress = "" if queue.get("Progress") is None else f" ({queue['Progress']:.0%})"
        late = queue.get("Overdue", 0) + queue.get("Frozen", 0)
        workers = Text(str(queue["Workers"]), "" if queue["Workers"] or not queue["Waiting"] else "red")
        table.add_row(
            Text(queue["Name"]),
            *[Text(queue.get("Queue", ""))] * several,
            str(queue["Waiting"]),
            "" if queue["Oldest"] is None else str(timedelta(seconds=round(queue["Oldest"]))),
            str(queue["Delayed"]),
            Text.assemble(f"{queue['Running']}{progress}", (f", {late} overdue" if late else "", "red")),
            Text(str(queue["Failed"]), "red" if queue["Failed"] else ""),
            Text.assemble(workers, (", paused" if queue["Paused"] else "", "yellow")),
        )
    return table


def tasks_view(document: Document) -> RenderableType:
    """Format the answer of GET /tasks."""
    if not document["tasks"]:
        return Text("no tasks")
    extras = [_task_extras(task) for task in document["tasks"]]
    more = [name for name in extras[0] if any(each[name] for each in extras)]
    table = _table("id", "task", "state", "attempts", "when", *more, "key", "error")
    lines: list[RenderableType] = []
    for task, extra in zip(document["tasks"], extras, strict=True):
        function, state, when, error = task.get("function", task["name"]), _task_state(task), _task_time(task), task["error"] or ""
        cells = (when, *(extra[name] for name in more), task["key"] or "", error)
        table.add_row(Text(task["id"]), Text(function), state, str(task["attempts"]), *map(Text, cells))
        facts = "".join(f", {name}: {text}" for name, text in (extra | {"key": task["key"]}).items() if text)
        details = (f"{when}, attempts: {task['attempts']}{facts}", error)
        lines.append(Text.assemble((task["id"], "bold"), f"  {function}  ", state))
        lines += [Padding(Text(text), (0, 0, 0, 2), expand=False) for text in details if text]
    tasks = FirstFit(table, Group(*lines))
    return Group(tasks, Text(f"there are more: add --after {document['next']}", "dim")) if document["next"] else tasks


def _task_extras(task: Document) -> dict[str, str]:
    """Return the facts that most tasks lack, and that older nodes don't tell."""
    progress = task.get("progress") or {}
    amount = " of ".join(f"{progress[field]:,.10g}" for field in ("done", "total") if progress.get(field) is not None)
    return {
        "queue": "" if task.get("queue", "default") == "default" else task["queue"],
        "priority": str(task.get("priority") or ""),
        "expires": _moment(task["expires"]) if task.get("expires") and not task["attempts"] else "",
        "progress": f"{amount} {progress.get('text', '')}".strip(),
    }


def _task_state(task: Document) -> Text:
    return Text(task["state"], {"succeeded": "green", "running": "cyan", "failed": "red", "cancelled": "dim"}.get(task["state"], ""))


def _task_time(task: Document) -> str:
    if run := task["run"]:
        notes = {"overdue": ", past its timeout", "frozen": ", no answer", "cancelled": ", asked to stop"}
        return f"since {_moment(run['started'])} on {run['node']}, process {run['pid']}" + "".join(
            notes[each] for each in notes if run.get(each)
        )
    return f"ended {_moment(task['ended'])}" if task["ended"] else f"due {_moment(task['due'])}"


def task_view(task: Document) -> RenderableType:
    """Format the answer of GET /task."""
    label = task.get("function") if task.get("function") != task["name"] else None
    names = [("task", label)] if is_celery(task.get("queue")) else [("task", task["name"]), ("function", label)]
    rows = [
        *names,
        ("key", task["key"]),
        *_task_extras(task).items(),
        ("enqueued", _moment(task["enqueued"])),
        ("attempts", str(task["attempts"])),
        *(("argument", f"{each['name']} = {format_value(each)}") for each in task["arguments"] or ()),
        *(("header", f"{name} = {value}") for name, value in (task.get("headers") or {}).items()),
        ("result", not task.get("traceback") and task["result"] and format_value(task["result"])),  # those are its notes
        ("error", task["error"]),
        ("traceback", task.get("traceback")),
        ("note", task.get("hidden") and "arguments and results need a token with the role operate"),
    ]
    facts = Table.grid(Column(style="dim"), Column(overflow="fold"), padding=(0, 2))  # unlike `_facts`, it never cuts a value
    for name, text in rows:
        if text:
            facts.add_row(name, Text(text))
    return Group(Text.assemble((task["id"], "bold"), "  ", _task_state(task), f"  {_task_time(task)}"), facts)


# -- a stopped node -------------------------------------------------------------------------------------------------------------------


def check_view(document: Document) -> RenderableType:
    """Format the document of `coterie check` for a data directory."""
    parts = [_verdict(document, f"  node {document['node']}" if document["node"] else "")]
    parts.append(_facts([*_log_facts(document["raft"]), *_buffer_facts(document["buffer"]), *_actor_facts(document)]))
    for finding in document["findings"]:
        kind, colour = ("damage", "red") if finding["damage"] else ("note", "yellow")
        parts.append(Text.assemble((kind, colour), f"  {finding['where']}: {finding['what']}"))
    parts += [
        Text(f"        {rest['where']}: {rest['count']} more findings of the kind {rest['kind']!r}", "dim")
        for rest in document["not_shown"]
    ]
    remedies = dict.fromkeys(finding["remedy"] for finding in document["findings"] if finding["remedy"])
    return Group(*parts, *(Text.assemble(("remedy", "bold"), f"  {remedy}") for remedy in remedies))


def _actor_facts(document: Document) -> list[tuple[str, object]]:
    text = "{actors:,}, with {keys:,} keys and {timers:,} timers, of which {due_timers:,} are due"
    return [("actors", text.format(**document["actors"]))] if document.get("actors") else []


def _verdict(document: Document, more: str = "") -> RenderableType:
    sound = document["sound"]
    return Text.assemble(("sound" if sound else "damaged", "green" if sound else "bold red"), f"  {document['path']}{more}")


def _log_facts(raft: Document | None) -> list[tuple[str, object]]:
    if raft is None:
        return []
    kinds = ", ".join(f"{count} {kind}" for kind, count in raft["kinds"].items())
    return [
        ("log", f"entries {raft['first']}..{raft['last']}, the last of term {raft['last_term']}; {_size(raft['bytes'])}"),
        ("", kinds or "no entries"),
        ("term", f"{raft['term']}, voted for {raft['voted_for'] or 'no server'}"),
        ("quorum", _quorum(raft["configuration"])),
    ]


def _quorum(configuration: Document) -> str:
    servers = ", ".join(server["id"] + (" (learner)" if server["non_voter"] else "") for server in configuration["servers"])
    return f"{servers or 'none'} (entry {configuration['index']})"


def _buffer_facts(buffer: Document | None) -> list[tuple[str, object]]:
    if buffer is None:
        return []
    content = f"{len(buffer['topics'])} topics, {buffer['records']} records in {buffer['batches']} batches, {_size(buffer['bytes'])}"
    rows: list[tuple[str, object]] = [
        ("applied", f"entry {buffer['applied']} of term {buffer['applied_term']}"),
        ("buffer", f"{content}; {buffer['message_ids']} message ids"),
        ("roster", "none" if buffer["roster"] is None else f"{buffer['roster']} members"),
    ]
    for name, key in (("state", "state"), ("maps, locks, jobs", "shared_state")):
        if state := buffer.get(key):
            rows.append((name, f"up to command {state['command']}, {state['blocks']} blocks, {_size(state['bytes'])}"))
    if buffer.get("rows"):
        rows.append(("tables", f"{buffer['rows']} rows, {_size(buffer['row_bytes'])}"))
    if buffer["results"]:
        rows.append(("sessions", f"{buffer['results']} rows"))
    return rows


def _size(count: int) -> str:
    return f"{count} bytes" if count < 10_000 else f"{count / (1 << 20):.1f} MiB"


def backup_view(document: Document) -> RenderableType:
    """Format the document of `coterie check` for a backup."""
    if not document["sound"]:
        finding = document["findings"][0]
        rest = (Text.assemble(("damage", "red"), f"  {finding['what']}"), Text.assemble(("remedy", "bold"), f"  {finding['remedy']}"))
        return Group(_verdict(document), *rest)
    kind = "running" if document["online"] else "stopped"
    rows = [
        ("backup", f"of {document['node']} ({kind}), {document['created']}, {document['bytes']} bytes"),
        ("log", f"up to entry {document['index']} of term {document['term']}, {document['entries']} of them after the snapshot"),
        ("content", f"{len(document['topics'])} topics, {document['records']} records, {document['message_ids']} message ids"),
        *_actor_facts(document),
        ("quorum", _quorum(document["configuration"])),
    ]
    if document["stale"]:
        rows.insert(1, ("stale", f"its newest write is from {document['as_of'] or 'an unknown time'}; {document['stale']}"))
    return Group(_verdict(document), _facts(rows))


def recover_view(document: Document) -> RenderableType:
    """Format the document of `coterie recover`."""
    changed, log, entry, term = document["changed"], document["log"], document["entry"], document["term"]
    heading = Text.assemble(
        ("recovered" if changed else "dry run: nothing was changed", "green" if changed else "bold"),
        f"  {document['path']}  node {document['node']}",
    )
    rows = [
        ("log", f"entries {log['first']}..{log['last']}, the last of term {log['last_term']}; applied {log['applied']}"),
        ("taken as committed", f"{document['taken_as_committed']} unapplied entries"),
        ("new entry", f"{entry['index']} of term {entry['term']}, with the configuration below"),
        ("term", f"{term['before']}, then {term['after']}"),
    ]
    if lost := document["lost_to_damage"]:
        rows.append(("lost to damage", f"entries up to {lost['up_to'] or 'an unknown index'}, permanently if no other server has them"))
    rows += (("damage", text) for text in document["damage"])
    for loss in document["lost"]:
        rows.append(("lost", f"{' '.join(filter(None, (loss['table'], loss['name'], loss['id'])))}: {loss['what']}"))
    if document["damage"] and not document["lost"]:
        rows.append(("lost", "nothing"))
    if changed:
        rows.append(("earlier state", document["copy"]))
    servers = _table("server", "before", "after")
    before, after = ({server["id"]: server for server in document["configuration"][when]} for when in ("before", "after"))
    for name in dict.fromkeys([*before, *after]):
        servers.add_row(Text(name), Text(_server(before.get(name))), Text(_server(after.get(name)), "" if name in after else "red"))
    return Group(heading, _facts(rows), Text(), servers, *(Text(line, "dim") for line in _next_steps(document["node"], after)))


def _server(server: Document | None) -> str:
    return "no server" if server is None else f"{'learner' if server['non_voter'] else 'voter'} at {server['address']}"


def _next_steps(node: str, servers: dict[str, Document]) -> list[str]:
    steps = []
    if others := [name for name in servers if name != node]:
        steps.append(f"Before you start any server, run this command with the same file on {', '.join(others)}, if they still have a log.")
    if sum(not server["non_voter"] for server in servers.values()) > 2:
        steps.append(
            "If there are three or more voters, servers with shorter logs can outvote the server with the longest log. To keep the longest log, first make the "
            "server with the greatest term and entry the only voter (see docs/reference/recovery.md)."
        )
    return steps
