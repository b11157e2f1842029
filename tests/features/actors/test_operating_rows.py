"""Operators show, export, import and erase the rows of keys."""

import base64
import json
import subprocess
from functools import partial

import pytest

from coterie import ActorOperator, ClusterActor, InvalidRequest, Overloaded, Rows
from coterie.node.operations.actor_calls import Call
from coterie.state.durable.row_values import Shelf
from coterie.testing import LocalCluster
from coterie.transport.escaping import as_argument
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
ODD = "[red]a\u2028\x1b[2J😀"
HEAD = '{"key":"ada","state":3,"rows":{"entries":{"ids":"int","count":1,"last":9}},"timers":[]}\n'
ROW = '{"key":"ada","of":"entries","id":2,"value":3}\n'


class Ledger(ClusterActor[int]):
    entries = Rows[int, int]()
    notes = Rows[str, bytes]()

    def book(self, count: int) -> int:
        self.state += count
        return max(self.entries.append(1) for _ in range(count))

    def undo(self, number: int) -> None:
        self.state -= self.entries.get(number)
        self.entries.delete(number)

    def note(self, ids: list[str], data: bytes) -> None:
        for each in ids:
            self.notes.put(each, data)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("rows"), request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


@pytest.fixture
def name(node, tmp_path):
    node.register(Ledger, name=tmp_path.name, each="key")
    return tmp_path.name


@pytest.fixture
def ada(node, name):
    return node.actor_named(name, Ledger, key="ada")


@pytest.fixture
def operator(node, name):
    return node.actor_operator(name)


def run(node, *arguments):
    done = clusterctl(*map(str, arguments), "--addr", node.ref.addresses()["http"])
    assert done.returncode == 0, done.stderr
    return done


def before_each(monkeypatch, route, action):
    send = ActorOperator._send

    def disturbed(self, call):
        if call.route == route:
            action()
        return send(self, call)

    monkeypatch.setattr(ActorOperator, "_send", disturbed)


def test_the_commands_copy_rows_and_their_last_number(node, name, ada, tmp_path, caplog):
    ada.ask(Ledger.undo, ada.ask(Ledger.book, 2100))
    ada.ask(Ledger.note, ["", ODD, "secret"], b"\xff" * 600_000)
    node.actor_named(name, Ledger, key="only rows").ask(Ledger.note, ["a"], b"")
    lines = run(node, "actors", "export", name).stdout
    file = tmp_path / "keys.jsonl"
    file.write_text("\n".join(sorted(lines.split("\n"))), encoding="utf-16", newline="\r\n")

    assert json.loads(run(node, "actors", "import", "copy", file).stdout)["imported"] == 2
    assert "".join(node.actor_operator("copy").export_keys()) == lines
    assert "secret" not in caplog.text and "'ada'" not in caplog.text
    node.register(Ledger, name="copy", each="key")
    copy = node.actor_named("copy", Ledger, key="ada")
    assert copy.rows(Ledger.notes).items() == ada.rows(Ledger.notes).items()
    assert copy.ask(Ledger.book, 1) == 2101
    assert node.actor_operator("copy").import_keys(file).kept == 2
    assert copy.state() == len(copy.rows(Ledger.entries).items()) == 2100


@pytest.mark.parametrize("undone", [[], [1050]], ids=["appends", "a deletion too"])
def test_a_key_that_changes_during_its_export_agrees_with_its_rows(ada, operator, monkeypatch, undone):
    ada.ask(Ledger.book, 1100)
    undone = list(undone)
    before_each(monkeypatch, "actor-rows", lambda: ada.ask(Ledger.undo, undone.pop()) if undone else ada.ask(Ledger.book, 1))
    key, *rows = map(json.loads, operator.export_keys())
    assert key["state"] == key["rows"]["entries"]["count"] == sum(row["value"] for row in rows) == ada.state() - 1


@pytest.mark.parametrize("route", ["actor-key", "actor-rows"])
def test_an_export_leaves_out_a_key_that_is_deleted_meanwhile(node, name, ada, operator, monkeypatch, route):
    ada.ask(Ledger.book, 1100)
    node.actor_named(name, Ledger, key="bob").ask(Ledger.book, 1)
    before_each(monkeypatch, route, lambda: operator.delete(key="ada"))
    assert [json.loads(line)["key"] for line in operator.export_keys()] == ["bob", "bob"]


def test_keys_with_few_rows_need_no_requests_of_their_own(operator, monkeypatch):
    row = ROW.replace(":3}", f':"{"x" * 300_000}"}}')
    lines = [line.replace("ada", key) for key in "abcde" for line in (HEAD, row)]
    operator.import_keys(lines)
    routes = []
    for route in ("actor-keys", "actor-key", "actor-rows"):
        before_each(monkeypatch, route, partial(routes.append, route))
    assert list(operator.export_keys()) == lines
    assert routes == ["actor-keys"] * 2  # the rows count towards the size of a page


def test_a_key_that_keeps_changing_is_marked_and_not_imported(ada, operator, monkeypatch):
    ada.ask(Ledger.note, list(map(str, range(1100))), b"old")
    before_each(monkeypatch, "actor-rows", lambda: ada.ask(Ledger.note, ["0", "999"], str(ada.ask(Ledger.book, 1)).encode()))
    lines = []
    with pytest.raises(Overloaded, match="pause the class"):
        lines.extend(operator.export_keys())
    with pytest.raises(InvalidRequest, match="line 1: the key changed"):
        operator.import_keys(lines, overwrite=True)
    assert operator.import_keys((line.replace('"inconsistent":true,', "") for line in lines), overwrite=True).imported == 1


def test_an_interrupted_import_changes_nothing_and_can_be_repeated(ada, operator, monkeypatch):
    ada.ask(Ledger.book, 1100)
    lines = list(operator.export_keys())
    operator.import_keys([HEAD, ROW], overwrite=True)
    with monkeypatch.context() as patch:
        before_each(patch, "import-keys", ["the only request"].pop)
        with pytest.raises(IndexError):
            operator.import_keys(lines, overwrite=True)
    assert list(operator.export_keys()) == [HEAD, ROW]
    operator.import_keys(lines, overwrite=True)
    assert list(operator.export_keys()) == lines
    assert ada.ask(Ledger.book, 1) == 1101


def test_a_damaged_key_exports_with_a_mark_and_runs_after_an_import_without_it(node, name, ada, operator, monkeypatch):
    with monkeypatch.context() as patch:  # as `coterie recover` marks it
        patch.setattr("coterie.state.durable.row_imports.Shelf", partial(Shelf, is_damaged=True))
        operator.import_keys([HEAD, ROW])
    ada.tell(Ledger.book, 1)
    eventually(lambda: operator.show(key="ada")["reason"])
    done = run(node, "actors", "export", name)
    assert done.stdout == HEAD.replace("9", '9,"lost":true') + ROW
    assert "destroyed rows" in done.stderr
    operator.import_keys([HEAD, ROW], overwrite=True)
    assert ada.ask(Ledger.book, 1) == 11


def test_files_and_callers_that_know_no_rows_lose_none(operator):
    operator.import_keys([HEAD, ROW])
    old = '{"key":"ada","state":7,"timers":[]}\n'
    with pytest.raises(InvalidRequest, match=r"'ada'.*drop_rows"):
        operator.import_keys([old], overwrite=True)
    calls = (
        Call("import-keys", {"data": base64.b64encode(old.encode()).decode(), "overwrite": True}),
        Call("actor-keys", {"whole": "true"}),
    )
    for call, remedy in zip(calls, ("dropRows", "knowsRows"), strict=True):
        with pytest.raises(InvalidRequest, match=f"have rows.*{remedy}"):
            operator._send(call)
    operator.replace(3, key="ada")
    assert list(operator.export_keys()) == [HEAD, ROW]
    operator.import_keys([old], overwrite=True, drop_rows=True)
    assert list(operator.export_keys()) == [old]


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ([HEAD], "line 1 counts 1 .* has 0"),
        ([ROW], "line 1 is a row, but no line"),
        ([HEAD, ROW, ROW], "line 3 has the same id as line 2"),
        ([HEAD, ROW.replace("2", '"2"')], "line 2 .* another type"),
        ([HEAD, ROW.replace("2", str(1 << 63))], "line 2.*id"),
        ([HEAD, ROW.replace(',"value":3', "")], "line 2.*value"),
        ([HEAD.replace("9", '9,"lost":true'), ROW], 'line 1: damage .* remove "lost"'),
    ],
)
def test_a_bad_file_is_refused_before_any_request(node, lines, cause):
    operator = node.actor_operator("absent")
    with pytest.raises(InvalidRequest, match=cause):
        operator.import_keys(lines)
    with pytest.raises(InvalidRequest, match="absent"):
        operator.show(key="ada")


def test_an_operator_pages_through_rows(node, name, ada, operator):
    ada.ask(Ledger.book, 7)
    ada.ask(Ledger.note, ["", ODD, "z"], json.dumps(ODD, ensure_ascii=False).encode())
    entries, _ = operator.show(key="ada")["rows"]
    assert (entries["count"], entries["last"], [each["id"] for each in entries["items"]]) == (7, 7, [7, 6, 5, 4, 3])
    rest = operator.rows("entries", key="ada", before=entries["next"], reverse=True)
    assert ([(each["id"], each["value"]) for each in rest["items"]], rest["next"]) == ([(2, 1), (1, 1)], None)
    assert operator.rows("entries", key="ada", after=5, before=2)["items"] == operator.rows("other", key="ada")["items"] == []
    with pytest.raises(InvalidRequest, match="whole number"):
        operator.rows("entries", key="ada", after="x")
    for command in (["show", name], ["rows", name, "notes", "--after", "", "--limit", 1]):
        done = run(node, "actors", *command, "--key", "ada", "--output", "table")
        assert "rows notes: 3" in done.stdout and "[red]a" in done.stdout
        assert not {"\x1b", "\u2028"} & set(done.stdout + done.stderr)
    assert f"--after {as_argument(ODD)}\n" in done.stderr


def test_an_operator_finds_the_key_that_fills_the_budget(node, name, ada):
    ada.ask(Ledger.book, 10)
    node.actor_named(name, Ledger, key="bob").ask(Ledger.note, ["a"], b"x" * 5000)
    shown = run(node, "actors", "keys", name, "--largest-rows", "--limit", 1, "--output", "table").stdout
    assert "bob" in shown and "rows 1 (" in shown and "ada" not in shown


def test_a_backup_after_an_erasure_lacks_stored_and_staged_rows(node, name, ada, operator, tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.node.operations.actor_routes.SWEEP_TIME", 0.0)
    ada.ask(Ledger.note, [f"insulin {number}" for number in range(3000)], b"")
    node.actor_named(name, Ledger, key="bob").ask(Ledger.note, ["aspirin"], b"")
    with monkeypatch.context() as patch:
        before_each(patch, "import-keys", ["the only request"].pop)
        with pytest.raises(IndexError):
            operator.import_keys(operator.export_keys(), overwrite=True)

    assert operator.delete(key="ada", erase=True) == {"deleted": True, "letters": 0, "waiting": 0}
    run(node, "backup", tmp_path / "backup")
    assert [word in (tmp_path / "backup").read_bytes() for word in (b"insulin", b"aspirin")] == [False, True]


@pytest.mark.parametrize(("order", "step"), [((), 1), (("--reverse",), -1)])
def test_each_hint_leads_to_the_next_page(node, name, ada, order, step):
    ids = sorted(["", "-- a", "a\tb", "run coterie status"])
    ada.ask(Ledger.note, ids, b"")
    seen = []
    options = []
    for _ in range(len(ids) + 1):
        done = run(node, "actors", "rows", name, "notes", "--key", "ada", "--limit", 1, *order, *options)
        seen += [each["id"] for each in json.loads(done.stdout)["items"]]
        if not (hint := done.stderr.partition(", give ")[2].strip()):
            break
        options = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {hint}"], text=True).split("\0")[:-1]
    assert seen == ids[::step]


def test_an_id_that_no_argument_can_hold_gets_another_hint(node, name, ada, operator):
    ada.ask(Ledger.note, ["a\x001", "a\x002"], b"")
    hint = run(node, "actors", "rows", name, "notes", "--key", "ada", "--limit", 1).stderr
    assert "--after" not in hint
    assert "ActorOperator.rows with after='a\\x001'" in hint
    assert [each["id"] for each in operator.rows("notes", key="ada", after="a\x001")["items"]] == ["a\x002"]
