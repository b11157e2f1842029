"""The shortcuts for importing, exporting and listing keys give the results of the general code."""

import contextlib
import itertools
import json

import msgspec
import pytest

from coterie.node.operations.actors_api import keys_document
from coterie.node.operations.key_lines import read_any_line, read_line, read_usual_line, write_line
from coterie.proto.formats import FORMAT_11, FORMAT_13, NEWEST_FORMAT
from coterie.proto.record_batch import CLASS_HEADER, EXACT_HEADER, UNSET_HEADER
from coterie.state.durable import key_queries
from coterie.state.durable.commands import ChangeKey
from coterie.state.durable.messages import MAX_DATA, TimerChange
from coterie.state.durable.repairs import ImportedKey, ImportKeys
from coterie.transport.json_text import compact_json
from tests.support.cores.keys import START, Replica, timer

NUMBERS = ["1", "-0", "-0.0", "1.50", "0.1", "1e22", "1e+22", "1e-7", "0.00001", "0.0001", "[1,1e16]", "1e400", str(10**30 + 1)]
TEXTS = ['"é😀"', r'"\u00e9"', r'"\u2028"', '"\u2028"', '"\x7f"', r'"\u001b"', r'"a\nb\"\\"', r'"\\u2028"', r'"\/"', '"\xa0"']
OBJECTS = ["null", "{}", '{"b":1,"a":[true,null]}', '{"$coterie":"x"}', '{"$bytes":"AAE="}', r'{"\u0024bytes":"AAE="}', '{"a":2e-5}']
VALUES = NUMBERS + TEXTS + OBJECTS
NAMES = ["ring", "größe", "ﬁ", "two words", "a[0]", "a\n", "", "n" * 300, "😀" * 300, "\u2028"]
SCHEDULES = [
    {},
    {"every": None},
    {"every": 60},
    {"every": 0.0125},
    {"every": 0},
    {"every": 60, "digest": "ab"},
    {"cron": "0 0 * * *"},
    {"due": 0},
    {"due": 0.001},
    {"due": 253_402_400_000},
    {"due": 1e15},
    {"later": 1},
]


def line(key="ada", state="1", value="1", name="alarm", method="ring", parameters=("x",), schedule=(), timers=1):
    arguments = ",".join(f'{{"name":{json.dumps(each)},"value":{value}}}' for each in parameters)
    fields = json.dumps({"name": name, "due": START / 1000 + 0.123, "method": method} | dict(schedule))
    written = ",".join([f'{fields[:-1]},"arguments":[{arguments}]}}'] * timers)
    return f'{{"key":{json.dumps(key, ensure_ascii=False)},"state":{state},"timers":[{written}]}}'.encode()


def lines():
    yield from (line(timers=count) for count in range(3))
    yield from (line(key=7), line(parameters=()), line(parameters="yx"), line(parameters="xx"), line(value=json.dumps("x" * MAX_DATA)))
    for value in VALUES:
        yield line(state=value)
        yield from (line(value=value, schedule=schedule) for schedule in SCHEDULES)
    for name in NAMES:
        yield from (line(key=name), line(name=name), line(method=name), line(parameters=[name]))


def page(carts, whole=True, with_shown=False):
    query = msgspec.msgpack.encode(("cart", "", "", 1000, "all", whole, False, with_shown))
    return key_queries.answer(carts.state.actors, "key_page", query)


def exported_both_ways(carts):
    """Return the shortcut's line for the only key, or None, and the general line."""
    answer = msgspec.msgpack.encode(page(carts, with_shown=True))
    (short,) = keys_document(answer, True, as_lines=True)["keys"]
    (key,) = keys_document(answer, True, as_lines=False)["keys"]
    assert "line" in short or short == key
    return short.get("line"), write_line(key, key["timers"]).decode()


def test_a_usual_line_is_read_like_any_other():
    usual = []
    for text in lines():
        if (found := read_usual_line(compact_json(text))) is not None:
            assert found == read_any_line(compact_json(text)), text
            usual.append(text)
    assert {line(), line(timers=0), line(schedule={"every": 60}), line(state=r'"\u2028"')} <= set(usual)


def test_a_usual_key_is_written_like_any_other():
    usual = []
    for text in lines():
        try:
            imported = read_line(text).imported
        except ValueError:
            continue
        carts = Replica()
        carts.do(ImportKeys("cart", [imported]))
        short, general = exported_both_ways(carts)
        assert short in (None, general), text
        usual += [text] if short else []
    assert {line(), line(timers=0), line(schedule={"every": 60}), line(schedule={"every": 60, "digest": "ab"})} <= set(usual)


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x90", b"\x81\xa1x\xa11", b"\x81\xa1x\xc5\x00\x011", b"\x81\xa1x\xc4\x01\xff"])
def test_a_timer_with_other_bytes_takes_the_general_way(data):
    carts = Replica()
    carts.do(ImportKeys("cart", [ImportedKey("ada", b"1", (TimerChange("alarm", data, {CLASS_HEADER: "ring()"}, at=START),))]))
    assert exported_both_ways(carts)[0] is None


def test_an_exported_timer_keeps_the_time_zone_of_its_message():
    exact = '{"$coterie":"datetime","$value":"2027-07-04T09:00:00+02:00","$zone":"Europe/Berlin"}'
    alarm = TimerChange(
        "alarm", b'"2027-07-04T09:00:00+02:00"', {CLASS_HEADER: "datetime", EXACT_HEADER: exact, UNSET_HEADER: "[[],{}]"}, at=START
    )
    carts = Replica()
    carts.do(ImportKeys("cart", [ImportedKey("ada", b"1", (alarm,))]))
    assert read_line(exported_both_ways(carts)[1].encode()).imported.timers == (alarm,)


@pytest.mark.parametrize("state", [None, b"", b"\xff", b" 1", b'{"a":1,"a":2}'])
def test_a_state_with_other_bytes_takes_the_general_way(state):
    carts = Replica()
    carts.do(ImportKeys("cart", [read_line(line()).imported._replace(state=state)]))
    assert exported_both_ways(carts)[0] is None


@pytest.mark.parametrize("field", ["state", "value"])
@pytest.mark.parametrize("brackets", [("[", "]"), ('{"a":', "}")])
def test_a_deeply_nested_value_takes_the_general_way(field, brackets):
    """The node's stack has more room than the command's, so it could write a line that no import reads."""
    carts = Replica()
    carts.do(ImportKeys("cart", [read_line(line(**{field: brackets[0] * 300 + "1" + brackets[1] * 300})).imported]))
    assert exported_both_ways(carts)[0] is None


def test_a_key_with_more_timers_than_a_page_has_takes_the_general_way():
    imported = read_line(line()).imported
    timers = tuple(imported.timers[0]._replace(name=str(number)) for number in range(key_queries.MAX_TIMERS + 1))
    carts = Replica()
    carts.do(ImportKeys("cart", [imported._replace(timers=timers)]))
    assert exported_both_ways(carts)[0] is None


def test_a_key_with_a_waiting_message_is_described_so_that_the_export_counts_it():
    carts = Replica()
    carts.do(ImportKeys("cart", [ImportedKey("ada", b"1")]))
    carts.send("ada")
    assert exported_both_ways(carts)[0] is None


@pytest.mark.parametrize("text", [*VALUES, '{"a":1,"a":1}', r'{"a":1,"\u0061":1}', "NaN", "[1,]", "01", "", "[ 1,\n2 ]", r'"\ud800"'])
def test_json_in_utf_8_is_checked_like_json_in_other_encodings(text):
    def compacted(encoding):
        with contextlib.suppress(ValueError):
            return compact_json(text.encode(encoding))
        return None

    assert compacted("utf-8") == compacted("utf-16")


@pytest.mark.parametrize("form", [FORMAT_11, FORMAT_13, NEWEST_FORMAT])
@pytest.mark.parametrize("rows", ["overlay", "restart"])
def test_importing_a_new_key_stores_the_same_as_overwriting_one(rows, form):
    changes = [timer("a", at=START + 5), timer("a", after=7), timer("b", every=60, at=START + 9), TimerChange("a")]
    all_timers = [each for count in range(3) for each in itertools.permutations(changes, count)]
    keys = [ImportedKey("k" * (place % 2 * 500) + str(place), b"%d" % place, timers) for place, timers in enumerate(all_timers)]

    def stored(*earlier):
        carts = Replica(rows, form)
        carts.do(ImportKeys("cart", list(earlier)) if earlier else ChangeKey("cart", "absent"))
        carts.do(ImportKeys("cart", keys, overwrites=True))
        tables = (*carts.keys.rows.all_tables(), carts.keys.timers.rows, carts.keys.timers.due)
        return [list(table.items()) for table in tables], carts.keys.rows.counters, carts.keys.timers.counts

    assert stored() == stored(*(ImportedKey(each.key, b"old") for each in keys))


@pytest.mark.parametrize("rows", ["overlay", "restart", "mixed"])
def test_a_page_has_the_timers_of_each_key_wherever_they_are_stored(rows):
    carts = Replica(rows)
    carts.join("w")
    counts = {"none": 0, "one": 1, "few": 3, "many": 20}
    for key, count in counts.items():
        carts.store(key, b"1", *(timer(str(number), after=1000) for number in range(count)))
    carts.store("very large", b"1", *(timer(name, bytes(MAX_DATA), after=1000) for name in "abc"))
    changes = [
        (timer("new", after=5),),
        (timer("0", b"other", after=9),),
        (TimerChange("0"), timer("swapped", after=5)),
        (TimerChange("new"),),
    ]
    for timers, key in itertools.product(changes, counts):
        carts.store(key, b"2", *timers)
        reports = page(carts).keys
        alone = [key_queries.answer(carts.state.actors, "key", msgspec.msgpack.encode(("cart", each.head.key, True))) for each in reports]
        assert reports == alone
    assert reports[-1].next_timer


def test_timers_count_towards_the_size_of_a_page():
    carts = Replica()
    timers = (timer("alarm", bytes(MAX_DATA // 2), after=1000),)
    carts.do(ImportKeys("cart", [ImportedKey(key, b"1", timers) for key in "abc"]))
    assert page(carts).next == "b"


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_wrong_count_hides_no_stored_timer(count):
    carts = Replica("restart")
    carts.do(ImportKeys("cart", [ImportedKey("ada", b"1", (timer("a", after=5), timer("b", after=5)))]))
    assert sorted(each.name for each in carts.keys.timers.counted("ada", count)) == ["a", "b"]


def test_a_history_records_the_import_of_a_new_key():
    carts = Replica()
    carts.join("w", history=60_000)
    carts.do(ImportKeys("cart", [ImportedKey("ada", b"1")]))
    assert carts.keys.record.recorded == 1
