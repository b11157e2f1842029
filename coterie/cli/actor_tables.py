"""Formats the answers of `coterie actors` as tables. See `tables` for the rules."""

from __future__ import annotations

import base64
from datetime import timedelta

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.text import Text

from coterie.cli.output import Document, format_value, program
from coterie.cli.table_parts import LAST_DATE, FirstFit, fact_table, format_call, format_preview, format_size, format_time, new_table
from coterie.transport.state_json import state_as_json


def actors_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors`."""
    if not document["Actors"]:
        return Text("no actors")
    table = new_table("actor", "kind", "host", "condition", "waiting", "state")
    lines: list[RenderableType] = []
    notes: list[RenderableType] = []
    for actor in document["Actors"]:
        name = Text(actor["Name"], "bold")
        condition = Text(actor["Condition"], "red" if actor["Problems"] else "green" if actor["Condition"] == "running" else "yellow")
        host = actor["Host"] or "-"
        waiting = "-" if actor["Waiting"] is None else f"{actor['Waiting']}{' (full)' if 'full' in actor['Problems'] else ''}"
        size = "-" if actor["StateBytes"] is None else format_size(actor["StateBytes"])
        table.add_row(name, actor["Kind"], Text(host), condition, waiting, size)
        lines.append(Text.assemble(name, "  ", condition, f", host {host}, waiting {waiting}, state {size}"))
        if totals := _actor_totals(actor):
            notes.append(Text.assemble(name, f"  {totals}"))
        if actor["LastError"]:
            notes.append(Text.assemble(name, f"  last error, {format_time(actor['LastErrorAt'])}: {actor['LastError']}"))
        if actor["Missed"]:
            notes.append(Text.assemble(name, f"  missed {actor['Missed']} in all, most recently {actor['Gap']}"))
    return Group(FirstFit(table, Group(*lines)), *([Text(), *notes] if notes else []))


def _actor_totals(actor: Document) -> str:
    """Describe an actor's keys, timers and delays."""
    parts = []
    if actor.get("Keys") is not None:
        parts.append(f"keys: {actor['Keys']:,} stored, {actor['ActiveKeys']:,} active, {actor['StuckKeys']:,} stuck")
    if actor.get("Rows") is not None:
        budget = f" of {format_size(actor['RowBudget'])}" if actor["RowBudget"] else ""
        parts.append(f"rows: {actor['Rows']:,}, {format_size(actor['RowBytes'])}{budget}")
    if actor.get("WaitsFor"):
        asking = (
            "waits" if actor["AskingKeys"] is None else "1 key waits" if actor["AskingKeys"] == 1 else f"{actor['AskingKeys']:,} keys wait"
        )
        parts.append(f"{asking} for {', '.join(actor['WaitsFor'])}; oldest ask: {_span(actor['OldestAsk'])}")
    if actor.get("OpenWaits"):
        parts.append(f"open waits: {actor['OpenWaits']:,}")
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
    table = new_table("key", "state", "timers", "waiting", "condition")
    lines: list[RenderableType] = []
    for key in document["keys"]:
        size = "-" if key["stateBytes"] is None else format_size(key["stateBytes"])
        if "rowBytes" in key:
            size += f", rows {key['rowCount']:,} ({format_size(key['rowBytes'])})"
        condition = "\n".join([_key_condition(key), *(f"waits for {each}" for each in _callees(key)), *_labels(key)])
        table.add_row(*map(Text, (key["key"], size, str(key["timerCount"]), str(key["waiting"]), condition)))
        facts = f"state {size}, timers {key['timerCount']}, waiting {key['waiting']}\n{condition}"
        lines += [Text(key["key"], "bold"), Padding(Text(facts), (0, 0, 0, 2))]
    keys = FirstFit(table, Group(*lines))
    return Group(keys, Text("there may be more keys: give a higher --limit, or --after", "dim")) if document["next"] else keys


def key_count_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors keys --count`."""
    return Text(str(document["count"]))


def _labels(key: Document) -> list[str]:
    return [f"{name}={value}" for name, value in key.get("labels", {}).items()]


def _shown_facts(document: Document) -> list[tuple[str, str]]:
    value = [("shows", format_preview(base64.b64decode(document["shown"]["data"])))] if "shown" in document else []
    return [*value, *(("label", each) for each in _labels(document))]


def _key_condition(key: Document) -> str:
    if key["node"]:
        condition = f"active on {key['node']} since {format_time(key['activeSince'])}"
    elif key.get("needsRetry"):
        condition = f"waits for `{program()} actors retry`"
    elif key["retryAt"]:
        condition = f"next attempt (number {key['failures'] + 1}) at {format_time(key['retryAt'])}"
    elif key.get("away"):
        condition = "its call waits outside any process"
    else:
        condition = "waiting" if key["waiting"] else "idle"
    return f"{condition}; last error: {key['reason']}" if key["reason"] else condition


def _callees(document: Document) -> list[str]:
    """Describe the asks for which a key or a named actor waits."""
    lines = []
    for each in document["waitsFor"]:
        key = "" if each["key"] is None else f", key {each['key']}"
        lines.append(f"{each['actor']}{key}, method {each['method'] or 'on_receive'}, since {format_time(each['since'])}")
    return lines


def key_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors show`."""
    table = new_table("timer", "due", "every", "calls", "data")
    for timer in document["timers"]:
        # `at` may be later than any date that the platform can format.
        due = "in the mailbox" if timer["inMailbox"] else format_time(timer["due"]) if timer["due"] < LAST_DATE else "never"
        arguments = ", ".join(f"{each['name']}={format_value(each)}" for each in timer["arguments"] or ())
        data = arguments.encode() if timer["method"] else base64.b64decode(timer["data"])
        every = f"{timer['every']:.10g} s" if timer["every"] else f"{timer.get('cron', '')} {timer.get('tz', '')}".strip()
        table.add_row(*map(Text, (timer["name"], due, every, timer["method"] or "on_receive", format_preview(data))))
    lists = Group(table if document["timers"] else Text("no timers"), *_message_lines(document), *_outcome_lines(document))
    waits = (
        *_shown_facts(document),
        *_activity_facts(document),
        *(("waits for", each) for each in _callees(document)),
        *map(_wait_fact, document.get("waits", ())),
    )
    if "key" not in document:
        return Group(fact_table(waits), Text(), lists) if waits else lists
    state = (
        "-" if document["data"] is None else f"{format_preview(base64.b64decode(document['data']))} ({format_size(document['stateBytes'])})"
    )
    state = "destroyed by damage on a disk" if "lost" in document else state
    facts = ("key", document["key"]), ("condition", _key_condition(document)), ("waiting", document["waiting"]), ("state", state)
    rows = (Group(Text(), rows_view(each, is_whole=False)) for each in document.get("rows", ()))
    return Group(fact_table((*facts, *waits)), Text(), lists, *rows)


def _wait_fact(wait: Document) -> tuple[str, str]:
    if wait["kind"] == "step":
        return "waits for", f"the task of the step '{wait['name']}', since {format_time(wait['since'])}"
    times = f"since {format_time(wait['since'])}, until {_wait_end(wait)}"
    return ("sleeps in", f"'{wait['name']}', {times}") if wait["kind"] == "sleep" else ("waits for", f"signal '{wait['name']}', {times}")


def _wait_end(wait: Document) -> str:
    if wait["until"] is None:
        return "it comes"
    return format_time(wait["until"]) if wait["until"] < LAST_DATE else "the far future"


def waits_view(document: Document) -> RenderableType:
    """Format the answer of GET /actor-waits."""
    if not document["waits"]:
        return Text("no call sleeps, or waits for a signal or a task")
    table = new_table("key", "message", "method", "wait", "since", "until")
    lines: list[RenderableType] = []
    for each in document["waits"]:
        call = each["key"] or "-", each["message"] or "-", each["method"] or "on_receive"
        table.add_row(*map(Text, (*call, f"{each['kind']} '{each['name']}'", format_time(each["since"]), _wait_end(each))))
        lines.append(Text.assemble((call[0], "bold"), f"  message {call[1]}, {call[2]}"))
        lines.append(Padding(Text(" ".join(_wait_fact(each))), (0, 0, 0, 2)))
    return Group(FirstFit(table, Group(*lines)), Text(f"{len(document['waits']):,} of {document['total']:,} open waits", "dim"))


def rows_view(document: Document, is_whole: bool = True) -> RenderableType:
    """Format the answer of GET /actor-rows."""
    last = "" if document["last"] is None else f", last number {document['last']}"
    lost = "; damage on a disk has destroyed some" if document["lost"] else ""
    title = Text(f"rows {document['name']}: {document['count']:,} ({format_size(document['bytes'])}){last}{lost}")
    table = new_table("id", "value")
    for each in document["items"]:
        value = state_as_json(base64.b64decode(each["data"]))
        table.add_row(Text(str(each["id"])), Text(value.decode() if is_whole else format_preview(value), overflow="fold"))
    return Group(title, table) if document["items"] else title


def history_view(document: Document) -> RenderableType:
    """Format the answer of GET /actor-history."""
    table = new_table("record", "time", "key", "call", "outcome", "state")
    for each in document["records"]:
        outcome = "; ".join(filter(None, (each["outcome"], each["error"], *each["findings"])))
        cells = (each["id"], format_time(each["time"]), each["key"] or "", _past_call(each, 60), outcome, _past_state(each, 60))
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
        "arrived": record["arrived"] and format_time(record["arrived"]),
        record["outcome"]: format_time(record["time"]),
        "error": record["error"],
        "suspect": "; ".join(record["findings"]),
        "reply": _past_value(record["reply"]),
        "state": _past_state(record),
        "changed rows": record["changedRows"],
        "timers": ", ".join(f"{each['change']} {each['name']}" for each in record["timers"]),
        "unlisted attempts": record["unlistedAttempts"],
        "unlisted steps": record["unlistedSteps"],
    }
    table = new_table("part", "seconds", "outcome", "result")
    for each in record["attempts"] + record["steps"]:
        name = " ".join(str(word) for word in (each.get("kind", "attempt"), *map(each.get, ("number", "actor", "key", "name"))) if word)
        outcome = each["outcome"] + (" in an earlier attempt" if each.get("earlier") else "")
        outcome += f" (began {each['starts']} times)" if each.get("starts", 1) > 1 else ""
        if each.get("kind") in ("sleep", "wait_for") and each["began"]:
            end = "" if each["seconds"] is None else f" to {format_time(each['began'] + each['seconds'])}"
            outcome += f" (from {format_time(each['began'])}{end})"
        cells = (
            name,
            "" if each["seconds"] is None else f"{each['seconds']:.3f}",
            outcome,
            _past_value(each.get("result")) or each["error"],
        )
        table.add_row(*(Text(cell or "", overflow="fold") for cell in cells))
    return Group(fact_table((name, value) for name, value in facts.items() if value), *([table] if table.rows else []))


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
    """Return the revision of a key, and what it is doing."""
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
    table = new_table("id", "arrived", "kind", "message")
    for each in document["messages"]:
        kind = "cancelled" if each.get("cancelled") else "ask" if each["ask"] else "tell"
        table.add_row(*map(Text, (each["id"], format_time(each["time"]), kind, format_call(each))))
    more = document["waiting"] - len(document["messages"])
    return [Text(), table, *([Text(f"and {more:,} more", "dim")] if more else [])]


def _outcome_lines(document: Document) -> list[RenderableType]:
    if not document.get("outcomes"):
        return []
    table = new_table("message", "kept by", "kind", "name", "callee", "condition")
    for each in document["outcomes"]:
        message = f"{each['topic'] or 'mailbox'} {each['seq']}"
        callee = (each["actor"] or "") + (f", key {each['key']}" if each["key"] else "")
        condition = each.get("outcome") or each.get("failure") or (f"failed: {each['error']}" if "error" in each else each["condition"])
        table.add_row(*map(Text, (message, each["keptBy"], each["kind"], each["name"] or "-", callee, condition)))
    return [Text(), table, *([Text("further outcomes are not shown")] if document["moreOutcomes"] else [])]


def paths_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors paths`."""
    if not document["paths"]:
        return Text("no message has left its path")
    lines: list[RenderableType] = []
    for group in document["paths"]:
        keys = ", ".join(group["keys"]) + (", ..." if 0 < len(group["keys"]) < group["count"] else "")
        count = f"{group['count']:,} message{'s' if group['count'] > 1 else ''}"
        lines.append(Text.assemble((f"path {group['id']}", "bold"), f"  {count}{': ' if keys else ''}{keys}"))
        lines.append(Text(f"  earlier attempts{' of ' + group['keys'][0] if group['count'] > 1 and keys else ''}:"))
        for event in group["earlier"]:
            fate = {"missed": ("not reached", "red"), "reached": ("reached", "green"), "waived": ("waived", "dim")}[event["fate"]]
            lines.append(Text.assemble("    ", (f"{fate[0]:13}", fate[1]), _path_event(event)))
        if group["unlisted"]:
            lines.append(Text(f"    and {group['unlisted']:,} more, which `accept` doesn't waive", "dim"))
        lines.append(Text("  instead:"))
        missed_asks = {_path_event(event) for event in group["earlier"] if event["kind"] == "ask" and event["fate"] == "missed"}
        instead = list(map(_path_event, group["instead"])) or ["the method has ended"]
        lines += [Text(f"    {text}{', with another key or other arguments' if text in missed_asks else ''}") for text in instead]
        if sum(event["fate"] == "missed" and event["kind"] in ("step", "ask", "signal", "cancel") for event in group["earlier"]) > 1:
            lines.append(Text("  `accept` waives all that is not reached, so check the later steps of the new code too", "yellow"))
    if document["more"]:
        lines.append(Text(f"{document['total']:,} messages in all; for more groups, give a higher --limit", "dim"))
    return Group(*lines)


def _path_event(event: Document) -> str:
    wait = f"ask {event['actor']}.{event['name'] or 'on_receive'}" if event["actor"] else f"step '{event['name']}'"
    node_waits = {
        "sleep": f"sleep '{event['name']}'",
        "wait_for": f"wait_for '{event['name']}'",
        "signal": f"signal '{event['name']}' to {event['actor']}",
        "cancel": f"cancel of a message of {event['actor']}",
    }
    wait = node_waits.get(event.get("of") or event["kind"], wait)
    texts = {"patch": f"patch '{event['name']}'", "ended": f"the outcome of the {wait}", "stopped": f"stopping the {wait}"}
    return texts.get(event["kind"], wait)


def patches_view(document: Document) -> RenderableType:
    """Format the document of `coterie actors patches`."""
    what = f"{'with' if document['marked'] else 'without'} the patch '{document['patch']}'"
    if not document["messages"]:
        return Text(f"no begun message {what}")
    table = new_table("key", "message", "method", "kept by", "rules")
    for each in document["messages"]:
        cells = each["key"], each["message"], each["method"], each["keptBy"], "strict" if each["strict"] else "not strict"
        table.add_row(*(Text(cell or "-") for cell in cells))
    more = "; for more, give a higher --limit" if len(document["messages"]) < document["total"] else ""
    return Group(table, Text(f"{len(document['messages']):,} of {document['total']:,} begun messages {what}{more}", "dim"))


def open_letters_view(document: Document) -> RenderableType:
    """Format the answer of GET /actor-letters."""
    if not document["letters"]:
        return Text(f"none of the {document['total']:,} open letters matches" if document["total"] else "no open letters")
    table = new_table("letter", "time", "key", "message", "reason")
    lines: list[RenderableType] = []
    for letter in document["letters"]:
        number = str(letter["letter"] or "-")
        table.add_row(*map(Text, (number, format_time(letter["time"]), letter["key"], format_call(letter), letter["reason"])))
        lines.append(Text.assemble((f"letter {number}", "bold"), f"  {letter['key']}  {format_time(letter['time'])}"))
        lines.append(Padding(Text(f"{format_call(letter)}\n{letter['reason']}"), (0, 0, 0, 2)))
    more = "; for more, give a higher --limit" if document["next"] else ""
    return Group(FirstFit(table, Group(*lines)), Text(f"{len(document['letters']):,} of {document['total']:,} open letters{more}", "dim"))
