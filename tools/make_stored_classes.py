"""Make tests/data/stored_classes.json: pickles and stored errors that name the classes of coterie.

    python -m tools.make_stored_classes FILE

Version 0.11.0 wrote the file in the repository. Keep it as it is. tests/unit/test_stored_paths.py loads it.
"""

from __future__ import annotations

import base64
import json
import pickle
import pkgutil
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import coterie
from coterie import maps, tasks
from coterie.durable.encoding.failures import error_of, reply_for
from coterie.durable.encoding.step_errors import decode_step_error, encode_step_error

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "stored_classes.json"
# Applications catch these errors by their public base classes, and may store them.
PRIVATE_ERRORS = """
    durable.encoding.failures:ActorTraceback durable.encoding.state:NoFirstState durable.running.instance:UnreadableState
    sdk.calls.annotations:UnresolvedAnnotation sdk.calls.interruptions:LoopEnded sdk.payloads:_UndefinedName state.tables:BrokenReference
    taskqueue.tasks.children.pool:ChildCrashed taskqueue.tasks.invocation:HandBack taskqueue.tasks.task_results:_Busy
    taskqueue.tasks.task_results:_Unanswered taskqueue.tasks.task_results:_UnansweredOrBusy
"""
UNANSWERED = "taskqueue.tasks.task_results:_Unanswered"
cluster = coterie.Cluster(node_id="n1", worker=False)


@cluster.task
def greet(name: str) -> str:
    return name


class SoldOut(coterie.HandlerFailed):
    def __init__(self, detail: object) -> None:
        super().__init__("no book")
        self.detail = detail


def classes() -> dict[str, type]:
    """Return each class whose instances an application may store."""
    public = {name: each for name in coterie.__all__ if isinstance(each := getattr(coterie, name), type)}
    return public | {path: pkgutil.resolve_name(f"coterie.{path}") for path in PRIVATE_ERRORS.split()}


def values() -> dict[str, object]:
    moment = datetime(2026, 1, 2, tzinfo=UTC)
    return {
        "Entry": maps.Entry("red", 3),
        "Snapshot": maps.Snapshot(maps.Values({"a": 1}), 3),
        "Put": maps.Put("a", 1, 3),
        "Deleted": maps.Deleted("a", 4),
        "Expired": maps.Expired("a", 5),
        "Progress": tasks.Progress(1, 2, "half"),
        "CancelOutcome": coterie.CancelOutcome.TOO_LATE,
        "ActorRun": coterie.ActorRun("order", "ada", "place", coterie.Record("orders", 1, 2, 3.0), False),
        "FollowedRow": coterie.FollowedRow(1, "line", "cursor"),
        "ImportResult": coterie.ImportResult(2, 1, ["ada"], True),
        "TaskFailure": coterie.TaskFailure("id", "greet", "KeyError", 1, "", {}, moment, moment, "builtins.KeyError", ""),
    }


def errors() -> dict[str, BaseException]:
    """Return errors that name a class of ours in an attribute."""
    return {
        "enum": SoldOut(coterie.CancelOutcome.TOO_LATE),
        "instance": SoldOut(maps.Deleted("a", 4)),
    }


def document() -> dict[str, Any]:
    """Return what this version stores."""

    def pickled(value: object) -> str:
        return base64.b64encode(pickle.dumps(value)).decode()

    def stored(output: Any) -> list[object]:
        return [output.data.decode(), output.headers]

    return {
        "version": coterie.__version__,
        "classes": {name: pickled(each) for name, each in classes().items()},
        "values": {name: pickled(each) for name, each in values().items()},
        "task": pickled(greet.using(key="k")),
        "caught": pickled(error_of("stock", reply_for(SoldOut("book")))),
        "timeout": stored(encode_step_error(classes()[UNANSWERED]("no answer"))),
        "steps": {name: stored(encode_step_error(each)) for name, each in errors().items()},
        "replies": {name: stored(reply_for(each)) for name, each in errors().items()},
    }


def check(written: dict[str, Any]) -> None:
    """Assert that this version reads the `document` of any version."""

    def loaded(text: str) -> Any:
        return pickle.loads(base64.b64decode(text))

    def output(data: str, headers: dict[str, str]) -> Any:
        return type(reply_for(ValueError()))("error", "", data.encode(), headers)

    for name in written["classes"].keys() & classes().keys():
        assert loaded(written["classes"][name]) is classes()[name], name
    assert {name: loaded(text) for name, text in written["values"].items()} == values()
    assert vars(loaded(written["task"])) == vars(greet.using(key="k"))
    caught = loaded(written["caught"])
    assert (isinstance(caught, SoldOut), caught.detail, str(caught)) == (True, "book", "no book")
    assert isinstance(decode_step_error("wait", output(*written["timeout"])), classes()[UNANSWERED])
    for name, error in errors().items():
        detail = vars(error)["detail"]
        for read in (decode_step_error("pay", output(*written["steps"][name])), error_of("stock", output(*written["replies"][name]))):
            assert isinstance(read, SoldOut), (name, read)
            assert isinstance(read.detail, type(detail)) and read.detail == detail, (name, read.detail)


if __name__ == "__main__":
    # The pickles must name this module by its path, and not as `__main__`.
    made = pkgutil.resolve_name("tools.make_stored_classes:document")()
    Path(sys.argv[1]).write_text(json.dumps(made, indent=1) + "\n")
