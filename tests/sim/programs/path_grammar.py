"""Lists the programs that could leave their paths: races, timers, chance, limits and deploys.

The names of their waits tell `oracle` what the effects mean. At most one "pay …" may begin. Once "undo a" has begun, neither "a" nor
"keep a" may run. Each program must end.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Iterator
from functools import cache
from typing import Final

from tests.sim.programs.grammar import Program, mixed

_TASKS: Final = "a = asyncio.create_task({a})\nb = asyncio.create_task({b})\n"
_FIRST: Final = _TASKS + "done, _ = await asyncio.wait([a, b], return_when=asyncio.FIRST_COMPLETED)\n"
_WINNER: Final = 'winner, loser, task = ("a", "b", b) if a in done else ("b", "a", a)\n'
_PAY: Final = 'await step(f"pay {{winner}}", "{then}")\n'
RACES: Final = [
    _FIRST + _WINNER + _PAY,
    _FIRST + _WINNER + _PAY + "await task",
    _FIRST + _WINNER + 'task.cancel()\nawait step(f"undo {{loser}}", "works")\n' + _PAY,
    _TASKS + "arrivals = asyncio.as_completed([a, b])\nwinner = await next(arrivals)\n" + _PAY + "await next(arrivals)",
    'a = asyncio.create_task({a})\nawait {b}\nif a.cancel():\n    await step("undo a", "{then}")\nelse:\n    await step("keep a", "{then}")',
]
# The first pair is a tie.
_RIVALS: Final = [("works", "works"), ("lingers", "works"), ("takes", "lingers"), ("breaks", "takes"), ("hangs", "breaks")]

_UNDO_OR_KEEP: Final = 'except {errors}:\n    await step("undo ?", "{then}")\nelse:\n    await step("keep ?", "{then}")'
# Each of these gives the wait "?" some seconds, and then keeps it or undoes it.
TIMERS: Final = [
    "try:\n    async with asyncio.timeout({limit}):\n        await {wait}\n" + _UNDO_OR_KEEP,
    "try:\n    await asyncio.wait_for({wait}, {limit})\n" + _UNDO_OR_KEEP,
    "task = asyncio.create_task({wait})\ntry:\n    await asyncio.wait([task], timeout={limit})\n"
    "    if task.cancel():\n        raise TimeoutError\n" + _UNDO_OR_KEEP,
    "try:\n    async with asyncio.timeout({limit}):\n        await {wait}\n        await sleep(2.5)\n" + _UNDO_OR_KEEP,
]
# A replay skips the time of a step, but not that of a sleep. So these shift one branch against the other.
_DELAYS: Final = ["", 'await step("before ?", "lingers")\n', "await sleep(6.4)\n"]

_A: Final = 'await step("a", "works")\n'
_B: Final = 'await ask("b", "takes")\n'
_C: Final = 'await step("c", "breaks")\n'
_X: Final = 'await step("x", "works")\n'
_OLD: Final = 'await step("pay old", "takes")\n'
_NEW: Final = 'await step("pay new", "takes")\n'
_PATCHED: Final = f'if patched("new"):\n    {_NEW}else:\n    {_OLD}'
_RETIRED: Final = 'patched("new", retired=True)\n' + _NEW
# Each pair has the code before and after a deploy. These changes must never stop a message.
SAFE_DEPLOYS: Final = [
    (_A + _OLD + _C, _A + _PATCHED + _C),
    (_OLD + _C, _PATCHED + _C),
    (_A + _B + _C, _A + f'if patched("x"):\n    {_X}' + _B + _C),
    (_A + _B + _C, _A + f'if not patched("no b"):\n    {_B}' + _C),
    (_A + _B, _A + _B + _C),
    (f'patched("new")\n{_NEW}{_C}', _RETIRED + _C),
    (_RETIRED + _C, _NEW + _C),
]
UNSAFE_DEPLOYS: Final = [
    (_A + _B + _C, _X + _A + _B + _C),
    (_A + _B + _C, _A + _X + _B + _C),
    (_A + _B + _C, _B + _C),
    (_A + _B + _C, _A + _C),
    (_A + _B + _C, _A + _B),
    (_A + _B + _C, _B + _A + _C),
    (_A + _OLD + _C, _A + _NEW + _C),
    (_A + _OLD + _C, _A + _NEW.replace("step", "ask") + _C),
    (_A + _OLD + _C, _A + "raise Refused\n"),
    (_A + _PATCHED + _C, _A + _OLD + _C),
    (_A + _PATCHED + _C, _A + _NEW + _C),
]
# The coin changes its side with each attempt.
CHANCES: Final = [
    f"{_A}if coin():\n    {_OLD}else:\n    {_NEW}{_C}",
    f"if coin():\n    {_X}{_B}{_C}",
    f"if not coin():\n    {_X}{_B}{_C}",
    f"{_A}if not coin():\n    return\n{_B}{_C}",
    f"{_A}if not coin():\n    raise Refused\n{_B}{_C}",
    f'await step("pay old" if coin() else "pay new", "lingers")\nawait sleep(3)\n{_C}',
]
# The code runs alone, or beside one of these branches.
_NEIGHBOURS: Final = ['await step("y", "lingers")\nawait step("z", "works")', 'await sleep(0.6)\nawait ask("y", "takes")']


def _function(name: str, text: str) -> str:
    return f"async def {name}():\n{textwrap.indent(text.rstrip(), '    ')}\n"


def _beside(text: str, other: str, join: str = "gather") -> str:
    return _function("one", text) + _function("other", other) + f"await {join}(one(), other())"


def _races() -> Iterator[str]:
    kinds = [("step", "step"), ("ask", "ask"), ("step", "ask")]
    for race, (a, b), (kind_a, kind_b), then in itertools.product(RACES, _RIVALS, kinds, ("works", "breaks")):
        yield race.format(a=f'{kind_a}("a", "{a}")', b=f'{kind_b}("b", "{b}")', then=then)
    for race, rest, then in itertools.product(RACES[:4], (0.5, 2.5), ("works", "breaks")):
        rivals = _function("one", f'await step("a", "takes")\nawait sleep({rest})\nreturn "a"')
        rivals += _function("other", 'await sleep(3)\nreturn "b"')
        yield rivals + race.format(a="one()", b="other()", then=then)


def _timed(name: str, limit: float, timers: list[str], waits: list[str], then: str = "works") -> list[str]:
    texts = (timer.format(wait=wait, limit=limit, then=then, errors="TimeoutError") for timer in timers for wait in waits)
    return [(delay + text).replace("?", name) for text in texts for delay in _DELAYS]


def _timers() -> Iterator[str]:
    waits = ['step("?", "takes")', 'step("?", "hangs")']
    yield from _timed("a", 3, TIMERS, [*waits, 'ask("?", "takes")', 'ask("?", "hangs")', 'step("?", "is down")'], "breaks")
    others = [*_timed("b", 3.3, TIMERS[:1], waits), *(f'{delay}await ask("b", "works")'.replace("?", "b") for delay in _DELAYS)]
    yield from itertools.starmap(_beside, itertools.product(_timed("a", 3, TIMERS, waits), others))
    # This timer never expires in a first attempt, so the method doesn't catch its error.
    uncaught = ['async with asyncio.timeout({limit}):\n    await {wait}\nawait step("keep ?", "{then}")']
    for one, other, join in itertools.product(_timed("a", 3, uncaught, waits[:1]), others, ("gather", "group")):
        yield _beside(one, other, join)
    # The call leaves its process while this step pauses.
    yield from _timed("a", 50, TIMERS[:1], ['step("?", "stays down")'])


def _limits() -> Iterator[str]:
    for service, limit, then in itertools.product(("breaks", "is down", "refuses"), (1, 2, 3), ("works", "breaks")):
        yield f'try:\n    await step("a", "{service}", attempts={limit})\n' + _UNDO_OR_KEEP.format(errors="Exception", then=then)


def _settings(*texts: str) -> Iterator[tuple[str, ...]]:
    yield texts
    for other in _NEIGHBOURS:
        yield tuple(_beside(text, other) for text in texts)


@cache
def path_programs() -> list[Program]:
    found = [Program(text, True) for text in (*_races(), *_timers())]
    for text in (*_limits(), *CHANCES):
        found += [Program(each.replace("?", "a"), True, may_depart="coin()" in text) for (each,) in _settings(text)]
    for pair in (*SAFE_DEPLOYS, *UNSAFE_DEPLOYS):
        found += [Program(old, True, deployed=new, may_depart=pair in UNSAFE_DEPLOYS) for old, new in _settings(*pair)]
    found += [each._replace(is_async=False) for each in found if "async" not in each.text]
    return mixed(found)
