"""Formats the answers of `coterie` as tables.

The argument of each view is the document that the command would print as JSON, escaped by `output.for_table`.
Commands find all views here by name, including those of `actor_tables`.

If a table is too wide for the terminal, a narrower layout replaces it. An address is never split over two lines, so that you can copy it.
"""

from __future__ import annotations

import shlex
from datetime import timedelta

from rich.console import Console, Group, RenderableType
from rich.padding import Padding
from rich.table import Column, Table
from rich.text import Text

from coterie.cli.actor_tables import actors_view as actors_view
from coterie.cli.actor_tables import history_view as history_view
from coterie.cli.actor_tables import key_count_view as key_count_view
from coterie.cli.actor_tables import key_view as key_view
from coterie.cli.actor_tables import keys_view as keys_view
from coterie.cli.actor_tables import open_letters_view as open_letters_view
from coterie.cli.actor_tables import patches_view as patches_view
from coterie.cli.actor_tables import paths_view as paths_view
from coterie.cli.actor_tables import record_view as record_view
from coterie.cli.actor_tables import rows_view as rows_view
from coterie.cli.actor_tables import waits_view as waits_view
from coterie.cli.output import FAILED, OK, REFUSED, Document, format_value, is_celery, named, program, staleness, status_code
from coterie.cli.table_parts import FirstFit, fact_table, format_call, format_size, format_time, new_table

_VERDICTS = {OK: ("healthy", "green"), REFUSED: ("degraded", "bold yellow"), FAILED: ("no quorum", "bold red")}
_COLOURS = {"alive": "green", "suspect": "yellow", "failed": "red", "unknown": "red", "left": "dim"}
_RUN_COLOURS = {"succeeded": "green", "running": "cyan", "requested": "cyan", "skipped": "yellow", "cancelled": "yellow", "none": "dim"}
_ADDRESSES = ("raft", "gossip", "mgmt")
_SEED_STATES_OK = ("reached", "this node", "not dialled yet")
_SHOWN_JOBS = _SHOWN_QUEUES = 10  # in a status
_INTERNAL = "coterie."  # how the names of coterie's own topics begin


def terminal() -> Console:
    """Return a console that takes names such as `[red]` or `:x:` literally."""
    return Console(highlight=False, markup=False, emoji=False)


def show(view: RenderableType, console: Console | None = None) -> None:
    (console or terminal()).print(view)


# -- a cluster ------------------------------------------------------------------------------------------------------------------------


def status_view(document: Document) -> RenderableType:
    """Format the answer of GET /status."""
    parts: list[RenderableType] = [_heading(document), _members(document)]
    if topics := [topic for topic in document.get("Topics") or () if not topic["Topic"].startswith(_INTERNAL)]:
        parts.append(_delivered(topics, _answered_by(document)))
    if (stale := staleness(document)) and any(map(document.get, ("Actors", "Jobs", "Tasks", "Stores"))):
        parts.append(Text(stale, "yellow"))
    if actors := [actor for actor in document.get("Actors") or () if actor["Kind"] != "function"]:
        running = sum(actor["Condition"] == "running" for actor in actors)
        count = f"{len(actors)}, and it is unknown how many run" if stale else f"{running} of {len(actors)} running"
        parts.append(Text(f"actors: {count}; see {program()} actors"))
    if jobs := document.get("Jobs"):
        parts.append(_jobs(jobs))
    if queues := document.get("Tasks"):
        parts.append(_busiest_queues(queues))
    if stores := document.get("Stores"):
        parts.append(_stores_line(stores))
    if reason := (document.get("Cache") or {}).get("MirrorOff"):
        parts.append(Text(f"the cache's mirror is off on {_answered_by(document)}: {reason}"))
    if checks := document.get("LastChecks"):
        parts.append(Text("files last checked: " + ", ".join(f"{node} at {format_time(moment)}" for node, moment in checks.items())))
    if archive := document.get("Archive"):
        parts += _archive_lines(archive)
    # A seed that is alive again still has the error of the last attempt to reach it, so don't show that error.
    live = {member.get("Addr") for member in document.get("Members") or () if member.get("State", "alive") == "alive"}
    seeds = document.get("Seeds") or {}
    if failed := {seed: state for seed, state in seeds.items() if state not in _SEED_STATES_OK and seed not in live}:
        parts.append(_seeds(failed))
    if letters := document.get("DeadLetters"):
        counts = ", ".join(f"{count} of {topic}" for topic, count in letters.items())
        parts.append(Text(f"dead letters: {counts}; see {program()} dead-letters", "yellow"))
    return Group(*parts, *_warnings(document))


def _archive_lines(archive: Document) -> list[Text]:
    why = archive["Why"]
    encryption = {True: "encrypted, ", False: "not encrypted, ", None: ""}[archive.get("Encrypted")]
    lines = [Text(f"archive: {encryption}{archive['Behind']:,.0f} s behind" + (f"; {named(why)}" if why else ""), "yellow" if why else "")]
    if lineages := archive["OtherLineages"]:
        command = f"{program()} archive delete {shlex.quote(archive['URL'])} LINEAGE"
        lines.append(Text(f"other lineages in the archive: {', '.join(lineages)}; each stays until you run {command}"))
    return lines


def members_view(document: Document) -> RenderableType:
    return Group(_members(document), *_warnings(document))


def topics_view(document: Document) -> RenderableType:
    """Format the document of `coterie topics`."""
    if not document["Topics"]:
        return Text(next(iter(document.get("Warnings") or ()), "nothing has been published yet"))
    delivered = f"delivered on {_answered_by(document)}"
    table = new_table("topic", "seq", delivered, "retained", "bytes", "keeps", "acked", "lag")
    narrower = new_table("topic", "seq", delivered, "retained", "lag")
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
    notes = [Text(f"and {more} more topics", "dim")] if more else []
    notes += [Text(text, "red") for text in document.get("Failing", ())]
    return Group(fitting, *notes) if notes else fitting


def _jobs(jobs: list[Document]) -> RenderableType:
    """Format the jobs in a status. `jobs_view` shows more of them."""
    table = new_table("job", "next", "last success", "last run")
    for job in jobs[:_SHOWN_JOBS]:
        table.add_row(Text(job["Name"]), _next(job), format_time(job["LastSuccess"]), _outcome(job["LastOutcome"] or "none"))
    more = len(jobs) - _SHOWN_JOBS
    return Group(table, Text(f"and {more} more jobs; see {program()} jobs", "dim")) if more > 0 else table


def _next(job: Document) -> str:
    if job["Paused"]:
        return "paused"
    if not job["Processes"]:
        return "no process runs it"
    return "always runs" if job["Schedule"] == "always" else format_time(job["Next"])


def _outcome(outcome: str) -> Text:
    return Text(outcome, _RUN_COLOURS.get(outcome, "red"))


def jobs_view(document: Document) -> RenderableType:
    """Format the document of `coterie jobs`."""
    if not document["Jobs"]:
        return Text("no jobs")
    table = new_table("job", "schedule", "processes", "next", "last success", "latest runs")
    lines: list[RenderableType] = []
    for job in document["Jobs"]:
        runs = Text("\n").join(map(_run, job["Runs"])) if job["Runs"] else Text("none", "dim")
        name, schedule, processes, success = (
            Text(job["Name"], "bold"),
            job["Schedule"],
            str(job["Processes"]),
            format_time(job["LastSuccess"]),
        )
        table.add_row(name, Text(schedule), processes, _next(job), success, runs)
        next_run = _next(job) if schedule == "always" or not job["Processes"] or job["Paused"] else f"{schedule}, next {_next(job)}"
        lines += [Text.assemble(name, f"  {next_run}, last success {success}"), Padding(runs, (0, 0, 0, 2))]
    return FirstFit(table, Group(*lines))


def _run(run: Document) -> Text:
    again = f", attempt {run['Attempt']}" if run["Attempt"] > 1 else ""
    reason = f": {run['Text']}" if run["Text"] else ""
    where = (f" on {run['Node']}" if run["Node"] else "") + (f", process {run['Pid']}" if run.get("Pid") else "")
    asked = ", asked to stop" if run.get("Cancelled") and run["Outcome"] == "running" else ""
    return Text.assemble(f"{format_time(run['Due'])} ", _outcome(run["Outcome"]), f"{where}{again}{asked}{reason}")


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
    wide, narrow = new_table(*columns), new_table(*columns[: where.start], *columns[where.stop :])
    addresses, lines = new_table(columns[0], *columns[where]), new_table(columns[0], "", "address")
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
    table = new_table("topic", "seq", f"delivered on {answered_by}", "retained from", "slowest")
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
    table = new_table("seed", "last attempt")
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
    return Group(heading, fact_table(_raft_facts(document)), Text(), seen_by, servers)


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
    table = new_table("letter", "time", "topic", "seq", "node", "attempts", "reason", "data")
    lines: list[RenderableType] = []
    for letter in document["letters"]:
        at = format_time(letter["time"])
        number, topic, seq, node, attempts = (str(letter[field]) for field in ("letter", "topic", "seq", "node", "attempts"))
        if letter.get("handler"):
            node = f"{node}/{letter['handler']}"
        if letter.get("key"):
            topic = f"{topic} key {letter['key']}"
        if letter.get("fate"):
            number = f"{number} ({letter['fate']})"
        reason = letter["reason"]
        data = format_call(letter)
        table.add_row(*map(Text, (number, at, topic, seq, node, attempts, reason, data)))
        head = Text.assemble((f"letter {number}", "bold"), f"  {topic} seq {seq}  on {node}, {attempts} attempts, {at}")
        lines += [head, Padding(Text(reason), (0, 0, 0, 2)), Padding(Text(data, "dim"), (0, 0, 0, 2))]
    letters = FirstFit(table, Group(*lines))
    return Group(letters, Text("there are older letters: give a higher --limit", "dim")) if document.get("next") else letters


def maps_view(document: Document) -> RenderableType:
    """Format the answer of GET /maps."""
    if not document["maps"]:
        return Text("no maps")
    table = new_table("map", "keys")
    for row in document["maps"]:
        table.add_row(Text(row["map"]), Text(str(row["keys"])))
    return table


def map_view(document: Document) -> RenderableType:
    """Format the answer of GET /map."""
    if not document["items"]:
        return Text("no keys")
    table = new_table("key", "value", "revision", "ttl")
    for item in document["items"]:
        value = format_value(item)
        table.add_row(*map(Text, (item["key"], value, str(item["revision"]), f"{item['ttl']:g} s" if "ttl" in item else "")))
    return table


def stores_view(document: Document) -> RenderableType:
    """Format the document of `coterie stores`."""
    if not document["Stores"]:
        return Text("no stores")
    table = new_table("store", "keys", "size", "budget", "dropped", "open groups")
    for store in document["Stores"]:
        groups = f"{store['Groups']:,} ({format_size(store['GroupsUsed'])})" if store["Groups"] else "0"
        sizes = format_size(store["Used"]), format_size(store["Budget"])
        table.add_row(Text(store["Name"], "bold"), f"{store['Keys']:,}", *sizes, f"{store['Dropped']:,}", groups)
    return table


def _stores_line(stores: list[Document]) -> Text:
    """Return the line of the status, which names the largest store."""
    largest = stores[0]
    others = f"; for the others, see {program()} stores" if len(stores) > 1 else ""
    return Text(f"stores: {largest['Name']} has {format_size(largest['Used'])} of {format_size(largest['Budget'])}{others}")


def cache_view(document: Document) -> RenderableType:
    """Format the document of `coterie cache`."""
    counts = [(name.lower(), f"{document[name]:,}") for name in ("Keys", "Hits", "Misses", "Evictions", "Expired")]
    if reason := document.get("MirrorOff"):
        counts.append(("mirror", f"off: {reason}"))
    facts = fact_table([("memory", f"{format_size(document['Used'])} of {format_size(document['Limit'])}"), *counts])
    table = new_table("cache", "keys", "memory")
    for cache in document["Caches"]:
        table.add_row(Text(cache["Name"], "bold"), f"{cache['Keys']:,}", format_size(cache["Used"]))
    nodes = new_table("broadcasts of", "listeners", "sent", "delivered", "dropped")
    for node in document["Broadcasts"]:
        nodes.add_row(Text(node["Node"], "bold"), *(f"{node[name]:,}" for name in ("Listeners", "Sent", "Delivered", "Dropped")))
    return Group(facts, *(part for each in (table, nodes) if each.rows for part in (Text(), each)))


def locks_view(document: Document) -> RenderableType:
    """Format the answer of GET /locks."""
    if not document["locks"]:
        return Text("no locks are held")
    table = new_table("lock", "held by", "process", "since", "token", "timeout", "waiting")
    lines: list[RenderableType] = []
    for lock in document["locks"]:
        since, token = format_time(lock["since"]), str(lock["token"])
        waiting = ", ".join(place["node"] for place in lock["queue"])
        timeout = f"{lock['timeout']:.10g} s" if lock["timeout"] else ""
        table.add_row(*map(Text, (lock["lock"], lock["node"], lock["process"], since, token, timeout, waiting)))
        holder = f"held by {lock['node']}, process {lock['process']}\nsince {since}, token {token}"
        holder += f", timeout {timeout}" if timeout else ""
        lines += [Text(lock["lock"], "bold"), Padding(Text(holder + (f"\nwaiting: {waiting}" if waiting else "")), (0, 0, 0, 2))]
    return FirstFit(table, Group(*lines))


# -- tasks ----------------------------------------------------------------------------------------------------------------------------


def _busiest_queues(queues: list[Document]) -> RenderableType:
    chosen = sorted(queues, key=lambda queue: (-(queue["Oldest"] or 0), -queue["Failed"], -queue["Running"]))[:_SHOWN_QUEUES]
    table, more = queues_view({"Tasks": [queue for queue in queues if queue in chosen]}), len(queues) - len(chosen)
    return Group(table, Text(f"and {more} more; see {program()} tasks", "dim")) if more else table


def queues_view(document: Document) -> RenderableType:
    """Format the document of `coterie tasks`."""
    if not document["Tasks"]:
        return Text("no tasks")
    functions = [queue for queue in document["Tasks"] if not is_celery(queue["Queue"])]
    of_celery = [queue for queue in document["Tasks"] if is_celery(queue["Queue"])]
    several = any(queue["Queue"] != "default" for queue in functions)
    tables = _queue_table("task", functions, several), _queue_table("queue", of_celery, several=False)
    return Group(*(table for table in tables if table.rows))


def _queue_table(heading: str, queues: list[Document], several: bool) -> Table:
    """Return a row for each name. If `several`, a second column has its queue."""
    # The broker doesn't see whether Celery's tasks run or raise.
    states = ("unacked", "rejected") if heading == "queue" else ("running", "failed")
    table = new_table(heading, *["queue"] * several, "waiting", "oldest", "delayed", *states, "workers")
    for queue in queues:
        progress = "" if queue.get("Progress") is None else f" ({queue['Progress']:.0%})"
        late = queue["Overdue"] + queue["Frozen"]
        workers = Text(str(queue["Workers"]), "" if queue["Workers"] or not queue["Waiting"] else "red")
        table.add_row(
            Text(queue["Name"]),
            *[Text(queue["Queue"])] * several,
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
    table = new_table("id", "task", "state", "attempts", "when", *more, "key", "error")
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
    """Return the facts that most tasks lack."""
    progress = task.get("progress") or {}
    amount = " of ".join(f"{progress[field]:,.10g}" for field in ("done", "total") if progress.get(field) is not None)
    return {
        "queue": "" if task["queue"] == "default" else task["queue"],
        "priority": str(task.get("priority") or ""),
        "expires": format_time(task["expires"]) if task.get("expires") and not task["attempts"] else "",
        "progress": f"{amount} {progress.get('text', '')}".strip(),
    }


def _task_state(task: Document) -> Text:
    return Text(task["state"], {"succeeded": "green", "running": "cyan", "failed": "red", "cancelled": "dim"}.get(task["state"], ""))


def _task_time(task: Document) -> str:
    if run := task["run"]:
        notes = {"overdue": ", past its timeout", "frozen": ", no answer", "cancelled": ", asked to stop"}
        return f"since {format_time(run['started'])} on {run['node']}, process {run['pid']}" + "".join(
            notes[each] for each in notes if run.get(each)
        )
    return f"ended {format_time(task['ended'])}" if task["ended"] else f"due {format_time(task['due'])}"


def task_view(task: Document) -> RenderableType:
    """Format the answer of GET /task."""
    label = task.get("function") if task.get("function") != task["name"] else None
    names = [("task", label)] if is_celery(task["queue"]) else [("task", task["name"]), ("function", label)]
    rows = [
        *names,
        ("key", task["key"]),
        *_task_extras(task).items(),
        ("enqueued", format_time(task["enqueued"])),
        ("attempts", str(task["attempts"])),
        *(("argument", f"{each['name']} = {format_value(each)}") for each in task["arguments"] or ()),
        *(("header", f"{name} = {value}") for name, value in (task.get("headers") or {}).items()),
        ("result", not task.get("traceback") and task["result"] and format_value(task["result"])),  # those are its notes
        ("error", task["error"]),
        ("traceback", task.get("traceback")),
        ("note", task.get("hidden") and "arguments and results need a token with the role operate"),
    ]
    facts = Table.grid(Column(style="dim"), Column(overflow="fold"), padding=(0, 2))  # unlike `fact_table`, it never cuts a value
    for name, text in rows:
        if text:
            facts.add_row(name, Text(text))
    return Group(Text.assemble((task["id"], "bold"), "  ", _task_state(task), f"  {_task_time(task)}"), facts)


# -- a stopped node -------------------------------------------------------------------------------------------------------------------


def check_view(document: Document) -> RenderableType:
    """Format the document of `coterie check` for a data directory."""
    parts = [_verdict(document, f"  node {document['node']}" if document["node"] else "")]
    parts.append(fact_table([*_log_facts(document["raft"]), *_buffer_facts(document["buffer"]), *_actor_facts(document)]))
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
    if (document.get("actors") or {}).get("waiting_calls"):
        text += "; {waiting_calls:,} calls sleep or wait for a signal, of which {due_calls:,} are overdue"
    return [("actors", text.format(**document["actors"]))] if document.get("actors") else []


def _verdict(document: Document, more: str = "") -> RenderableType:
    sound = document["sound"]
    return Text.assemble(("sound" if sound else "damaged", "green" if sound else "bold red"), f"  {document['path']}{more}")


def _log_facts(raft: Document | None) -> list[tuple[str, object]]:
    if raft is None:
        return []
    kinds = ", ".join(f"{count} {kind}" for kind, count in raft["kinds"].items())
    return [
        ("log", f"entries {raft['first']}..{raft['last']}, the last of term {raft['last_term']}; {format_size(raft['bytes'])}"),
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
    content = f"{len(buffer['topics'])} topics, {buffer['records']} records in {buffer['batches']} batches, {format_size(buffer['bytes'])}"
    rows: list[tuple[str, object]] = [
        ("applied", f"entry {buffer['applied']} of term {buffer['applied_term']}"),
        ("buffer", f"{content}; {buffer['message_ids']} message ids"),
        ("roster", "none" if buffer["roster"] is None else f"{buffer['roster']} members"),
    ]
    for name, key in (("state", "state"), ("maps, locks, jobs", "shared_state")):
        if state := buffer.get(key):
            rows.append((name, f"up to command {state['command']}, {state['blocks']} blocks, {format_size(state['bytes'])}"))
    if buffer.get("rows"):
        rows.append(("tables", f"{buffer['rows']} rows, {format_size(buffer['row_bytes'])}"))
    if buffer["results"]:
        rows.append(("sessions", f"{buffer['results']} rows"))
    return rows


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
    return Group(_verdict(document), fact_table(rows))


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
    servers = new_table("server", "before", "after")
    before, after = ({server["id"]: server for server in document["configuration"][when]} for when in ("before", "after"))
    for name in dict.fromkeys([*before, *after]):
        servers.add_row(Text(name), Text(_server(before.get(name))), Text(_server(after.get(name)), "" if name in after else "red"))
    return Group(heading, fact_table(rows), Text(), servers, *(Text(line, "dim") for line in _next_steps(document["node"], after)))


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
