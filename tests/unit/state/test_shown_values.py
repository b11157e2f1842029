"""The rules keep shown values like states, and find keys by their labels."""

from __future__ import annotations

import random

import msgspec
import pytest

from coterie.node.operations.actors_api import keys_document, read_keys
from coterie.node.operations.key_import import import_request
from coterie.node.operations.key_lines import write_line
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state import codec
from coterie.state.commands import Counted, Declined
from coterie.state.durable import key_queries, shown_values
from coterie.state.durable.commands import ChangeKey, DeleteActor
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.key_queries import LabelQuery
from coterie.state.durable.repairs import ImportedKey, ImportKeys
from coterie.state.durable.shown import Shown
from coterie.state.table_kinds import Scope
from coterie.state.tables import pack
from tests.support.cores.journals import TILL
from tests.support.cores.keys import Replica
from tests.support.cores.waits import WaitingCalls

PAID = Shown(b'{"cents":5}', "View", {"status": "paid", "customer": "Müller"})


@pytest.fixture(params=["overlay", "snapshot", "restart"])
def carts(request):
    return joined(Replica(request.param))


def joined(replica):
    replica.join("w")
    return replica


def show(carts, key, shown, **fields):
    carts.send(key)
    carts.handle(key, notes=Notes(shown=shown), **fields)


def pages(carts, labels, prefix="", after="", most=1000):
    while True:
        page = key_queries.answer(carts.state.actors, "labelled_keys", pack(LabelQuery("cart", labels, prefix, after, most)))
        yield page.keys
        if not (after := page.next):
            return


def found(carts, labels, **options):
    return [key for page in pages(carts, labels, **options) for key in page]


def listed(carts, **query):
    read, whole = read_keys({"actor": "cart", **query})
    return keys_document(pack(key_queries.answer(carts.state.actors, read.op, read.data)), whole, as_lines=False)["keys"]


def test_a_key_that_only_shows_is_stored_until_an_operator_deletes_it(carts):
    show(carts, "ada", PAID)
    assert (carts.listed(), carts.state_of("ada"), carts.keys.shown.get("ada")) == ((["ada"], ""), None, PAID)
    carts.do(ChangeKey("cart", "ada"))
    assert (carts.head("ada"), len(carts.keys.shown.rows), len(carts.keys.shown.index)) == (None, 0, 0)


def test_a_commit_that_shows_and_deletes_leaves_nothing(carts):
    show(carts, "ada", PAID, ending="delete")
    assert (carts.head("ada"), len(carts.keys.shown.rows), len(carts.keys.shown.index)) == (None, 0, 0)


def test_a_replaced_state_keeps_what_its_key_shows(carts):
    show(carts, "ada", PAID, state=b"1")
    carts.do(ChangeKey("cart", "ada", b"2"))
    assert (carts.keys.shown.get("ada"), found(carts, {"status": "paid"})) == (PAID, ["ada"])


def test_a_deleted_class_leaves_no_label(carts):
    show(carts, "ada", PAID)
    carts.leave("w")
    while isinstance(carts.do(DeleteActor("cart")), Counted):
        pass
    assert ("cart" in carts.state.actors, carts.state.tables.with_rows(Scope.ACTOR)) == (False, [])


def test_format_14_ignores_a_shown_value_as_its_release_does():
    carts = joined(Replica(form=FORMAT_14))
    show(carts, "ada", PAID)
    assert (carts.state.format, carts.head("ada"), carts.keys.shown.get("ada")) == (FORMAT_14, None, None)


@pytest.mark.parametrize(("form", "expected"), [(FORMAT_14, None), (FORMAT_15, PAID)])
def test_a_named_actor_shows_a_value_from_format_15_on(form, expected):
    calls = WaitingCalls(Replica(form=form))
    calls.send(TILL)
    calls.commit(TILL, 1, notes=Notes(shown=PAID))
    assert (calls.actors.format, calls.actors.shown["till"].get("")) == (form, expected)


@pytest.mark.parametrize("seed", range(5))
def test_pages_of_any_size_have_exactly_the_matching_keys(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(shown_values, "SEARCH_STEPS", rng.choice([1, 3, 50]))
    carts = joined(Replica("mixed"))
    model = {}
    for _ in range(150):
        key = "".join(rng.choices("abü", k=rng.randint(1, 4)))
        model[key] = {name: rng.choice("xxy") for name in rng.sample("pqr", rng.randint(0, 3))}
        show(carts, key, Shown(labels=model[key]))
    for _ in range(60):
        labels = {name: rng.choice("xy") for name in rng.sample("pqr", rng.randint(1, 3))}
        prefix = rng.choice(["", "", "a", "üb"])
        after = rng.choice(["", *model])
        matches = [key for key in sorted(model) if key.startswith(prefix) and key > after and labels.items() <= model[key].items()]
        assert found(carts, labels, prefix=prefix, after=after, most=rng.choice([1, 2, 1000])) == matches


def test_long_keys_with_one_beginning_are_told_apart(carts):
    keys = ["k" * 500 + end for end in "abc"]
    for key in keys:
        show(carts, key, PAID)
    assert sorted(found(carts, PAID.labels, most=1)) == keys
    assert found(carts, PAID.labels, prefix=keys[1]) == [keys[1]]


def test_the_rarest_label_bounds_the_work_of_a_search(monkeypatch):
    carts = Replica("restart")
    labels = {f"{number:04}": {"half": str(number % 2), "rare": str(number % 1000 == 500)} for number in range(4000)}
    carts.do(ImportKeys("cart", [ImportedKey(key, None) for key in labels], shown={key: Shown(labels=labels[key]) for key in labels}))
    monkeypatch.setattr(shown_values, "SEARCH_STEPS", 20)
    assert list(pages(carts, {"half": "0", "rare": "True"})) == [["0500", "1500", "2500", "3500"]]


def test_operators_list_keys_by_labels_and_get_values_only_in_a_whole_page(carts):
    show(carts, "ada", PAID)
    show(carts, "bob", Shown(labels={"status": "open"}), handled=0, ending="park", error="boom")
    (ada,) = listed(carts, labels='{"customer":"Müller"}')
    assert (ada["key"], ada["labels"], "shown" in ada) == ("ada", PAID.labels, False)
    assert listed(carts, whole=True)[0]["shown"] == {"class": "View", "data": "eyJjZW50cyI6NX0="}
    assert [key["key"] for key in listed(carts, stuck=True, labels={"status": "open"})] == ["bob"]
    assert listed(carts, stuck=True, labels={"status": "paid"}) == []


def import_lines(carts, lines, overwrite):
    commands = msgspec.msgpack.decode(import_request("cart", lines, overwrite, False, None).data)
    return [carts.do(codec.decode(*each)) for each in commands][-1]


@pytest.mark.parametrize("state", [None, b"1"])
@pytest.mark.parametrize("shown", [PAID, Shown(b"\xff\x00", "bytes"), Shown(labels={"status": ""})])
def test_an_import_restores_what_an_exported_key_has_shown(shown, state):
    old = joined(Replica())
    show(old, "ada", shown, state=state)
    (key,) = listed(old, whole=True)
    new = joined(Replica("snapshot"))
    import_lines(new, write_line(key, []), overwrite=False)
    assert (new.keys.shown.get("ada"), new.state_of("ada"), new.listed()) == (shown, state, (["ada"], ""))
    assert len(new.keys.shown.index) == len(shown.labels)

    assert import_lines(new, b'{"key":"ada","state":2}', overwrite=False) == Declined([0])
    import_lines(new, b'{"key":"ada","state":2}', overwrite=True)
    assert (new.keys.shown.get("ada"), len(new.keys.shown.index)) == (None, 0)
