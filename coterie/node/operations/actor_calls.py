"""An operator's commands for actors, as sequences of calls of `actor_routes`.

They do no I/O, so the `coterie` command, `ActorOperator` and `AsyncActorOperator` share them.
"""

from __future__ import annotations

import base64
import json
import time
from collections import Counter
from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple, TypeVar

from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, NoQuorum, NotLeader, Overloaded, Unreachable
from coterie.transport.state_json import BYTES, state_as_json

T = TypeVar("T")
Document = dict[str, Any]
Progress = Callable[[int, int], object]  # The function takes the number of letters done so far, and the number that were open at the start.

PAGE: Final = 1000
PATIENCE: Final = 60.0  # Work that has begun waits this many seconds for a leader.
RETRY_PAUSE: Final = 0.5  # A failed call is retried after this many seconds.
SHOWN_KEYS: Final = 10  # A group of `paths` names at most this many of its keys.


class Call(NamedTuple):
    route: str
    fields: Document  # These are the request's fields, apart from `actor`.
    pause: float = 0.0  # The caller waits this many seconds before it makes the call.
    is_repeatable: bool = False


Calls = Generator[Call, Document, T]


def run[T](calls: Calls[T], send: Callable[[Call], Document]) -> T:
    """Make the calls in this thread."""
    try:
        step = next(calls)
        while True:
            if step.pause:
                time.sleep(step.pause)
            try:
                answer = send(step)
            except CoterieError as error:
                step = calls.throw(error)
            else:
                step = calls.send(answer)
    except StopIteration as end:
        result: T = end.value
        return result


def call(route: str, **fields: object) -> Calls[Document]:
    return (yield Call(route, _given(fields)))


def repeated(route: str, **fields: object) -> Calls[Document]:
    """Make a call that is safe to repeat, through the loss of a leader."""
    until = time.monotonic() + PATIENCE
    pause = 0.0
    while True:
        try:
            return (yield Call(route, _given(fields), pause, is_repeatable=True))
        except NoQuorum, NotLeader, Overloaded, Unreachable, Indeterminate:
            if time.monotonic() > until:
                raise
            pause = RETRY_PAUSE


def _given(fields: Document) -> Document:
    return {name: value for name, value in fields.items() if value is not None}


def letters(key: str | None, method: str | None, after: int, limit: int) -> Calls[Document]:
    found: list[Document] = []
    while True:
        page = yield from call("actor-letters", key=key, method=method, after=after, limit=min(PAGE, limit - len(found)))
        found += page["letters"]
        if page["next"] is None or len(found) >= limit:
            return page | {"letters": found}
        after = page["next"]


def requeue(key: str | None, method: str | None, afresh: bool, progress: Progress | None) -> Calls[Document]:
    # A letter that fails again gets a later id, so neither a step nor its repeat finds it.
    start = yield from call("actor-letters", limit=1)
    counts = {"requeued": 0, "outdated": 0, "refused": 0}
    notice = None
    after: int | None = 0
    while after is not None:
        step = yield from repeated("requeue-letters", key=key, method=method, afresh=afresh, after=after, through=start["lastId"])
        counts = {name: count + step[name] for name, count in counts.items()}
        notice = notice or step["notice"]
        after = step["next"]
        if progress is not None:
            progress(sum(counts.values()), start["total"])
    return {**counts, "notice": notice, "unkept": start["unkept"]}


def dismiss(key: str | None, method: str | None, progress: Progress | None) -> Calls[Document]:
    step = start = yield from call("dismiss-letters", key=key, method=method, after=0)
    count = 0
    while True:
        count += step["count"]
        if progress is not None:
            progress(count, start.get("total", 0))
        if step.get("next") is None:
            return {"dismissed": step["dismissed"] or count > 0, "count": count}
        step = yield from repeated("dismiss-letters", key=key, method=method, after=step["next"], through=start["through"])


def retry(key: str | None) -> Calls[Document]:
    step = yield from call("retry-actor", key=key)
    count = step["retried"]
    while step["next"] is not None:
        step = yield from repeated("retry-actor", after=step["next"])
        count += step["retried"]
    return {"retried": count}


def skip(key: str | None, message: str | None) -> Calls[Document]:
    if message is None:
        return (yield from call("skip-message", key=key))
    return (yield from call("skip-named-message", key=key, message=message))


def waits(key: str | None, after: str | None, limit: int) -> Calls[Document]:
    _check_limit(limit)
    found: list[Document] = []
    while True:
        page = yield from call("actor-waits", key=key, after=after, limit=min(PAGE, limit - len(found)))
        found += page["waits"]
        if (after := page["next"]) is None or len(found) >= limit:
            return page | {"waits": found}


def signal(name: str, value: bytes, key: str | None, message_id: object, message: str | None, signal_id: object) -> Calls[Document]:
    """Send a signal, whose `value` is JSON."""
    data = base64.b64encode(value).decode()
    return call(
        "signal-message", signal=name, data=data, key=key, messageId=message_id, message=message, id=None if signal_id == "" else signal_id
    )


def show(key: str | None) -> Calls[Document]:
    answer = yield from call("actor-key", key=key)
    after = answer.pop("nextTimer")
    while after is not None:
        page = yield from call("actor-key", key=key, after=after)
        answer["timers"] += page["timers"]
        after = page["nextTimer"]
    answer["timers"].sort(key=lambda timer: (timer["due"], timer["name"]))
    return answer


def rows(name: str, key: str, after: int | str | None, before: int | str | None, limit: int, reverse: bool) -> Calls[Document]:
    return call("actor-rows", rows=name, key=key, after=after, before=before, limit=limit, reverse=reverse)


def trim(name: str, key: str, after: int | str | None, before: int | str | None) -> Calls[Document]:
    step = yield from call("trim-rows", rows=name, key=key, after=after, before=before)
    count = step["deleted"]
    while step["next"] is not None:
        step = yield from repeated("trim-rows", rows=name, key=key, after=step["next"], before=step["before"])
        count += step["deleted"]
    return {"deleted": count}


def with_state(answer: Document) -> Document:
    """Add the decoded state and rows to an answer of `show`."""
    pages = {"rows": list(map(with_values, answer["rows"]))} if "rows" in answer else {}
    return answer | pages | {"state": None if answer["data"] is None else _decoded(answer["data"])}


def with_values(page: Document) -> Document:
    """Add the decoded values to an answer of `rows`."""
    return page | {"items": [each | {"value": _decoded(each["data"])} for each in page["items"]]}


def _decoded(data: str) -> object:
    try:
        return json.loads(state_as_json(base64.b64decode(data)))
    except ValueError, RecursionError:  # Decoding can fail, for example on a number with more digits than Python converts.
        return {BYTES: data}


def _check_limit(limit: int) -> None:
    if type(limit) is not int or limit < 1:
        raise InvalidRequest(f"limit={limit!r:.80}: give a whole number above zero")


def history(limit: int, after: str | None, **filters: object) -> Calls[Document]:
    _check_limit(limit)
    found: list[Document] = []
    cut = 0
    while True:
        page = yield from call("actor-history", after=after, limit=min(PAGE, limit - len(found)), **filters)
        found += page["records"]
        cut += page["cutValues"]
        if (after := page["next"]) is None or len(found) >= limit:
            return page | {"records": found, "cutValues": cut}


def paths(key: str | None, limit: int) -> Calls[Document]:
    """Merge the groups of all pages, and return the `limit` largest."""
    _check_limit(limit)
    groups: dict[str, Document] = {}
    after = None
    while True:
        page = yield from call("actor-paths", key=key, after=after)
        for each in page["paths"]:
            if (group := groups.setdefault(each["id"], each)) is not each:
                group["count"] += each["count"]
                group["keys"] = (group["keys"] + each["keys"])[:SHOWN_KEYS]
        if (after := page["next"]) is None:
            ranked = sorted(groups.values(), key=lambda group: (-group["count"], group["id"]))
            return {"paths": ranked[:limit], "total": sum(group["count"] for group in ranked), "more": len(ranked) > limit}


def accept(path: str, key: str | None) -> Calls[Document]:
    step = yield from call("accept-path", path=path, key=key)
    count = step["accepted"]
    while step["next"] is not None:
        step = yield from repeated("accept-path", path=path, key=key, after=step["next"])
        count += step["accepted"]
    return {"accepted": count}


def patches(patch: str, marked: bool, key: str | None, limit: int) -> Calls[Document]:
    """Count the matching messages of all pages, and return the first `limit`."""
    _check_limit(limit)
    found: list[Document] = []
    total = 0
    after = None
    while True:
        page = yield from call("actor-patches", patch=patch, marked=marked, key=key, after=after)
        found += page["messages"][: limit - len(found)]
        total += len(page["messages"])
        if (after := page["next"]) is None:
            return {"patch": patch, "marked": marked, "messages": found, "total": total}


def replace(key: str | None, field: str, state: bytes, if_revision: int | None) -> Calls[Document]:
    route = "replace-actor" if key is None else "replace-key"
    return (yield from call(route, key=key, ifRevision=if_revision, **{field: base64.b64encode(state).decode()}))


def _erase(key: str) -> Calls[Document]:
    step = answer = yield from call("erase-key", key=key, stepwise=True)
    remaining: Counter[str] = Counter(answer.get("remaining"))
    after = answer.pop("next", None)
    while after:
        found = yield from repeated("erase-key", key=key, stepwise=True, after=after)
        remaining.update(found.get("remaining"))
        after = found.get("next")
    if remaining:
        answer["remaining"] = dict(remaining)
    while step.pop("rowsLeft", False):
        step = yield from repeated("erase-rows", key=key)
    return answer


def delete(key: str | None, erase: bool) -> Calls[Document]:
    if key is not None:
        return (yield from _erase(key) if erase else call("delete-key", key=key))
    if erase:
        raise InvalidRequest("erase is for one key; name the key")
    answer = yield from call("delete-actor")
    while answer["left"]:  # Deleting a large mailbox, or many keys, takes several requests.
        answer = yield from call("delete-actor")
    return answer
