"""Lists the programs that sleep and wait for signals, each with its signals.

`nap("a", 100)` is `self.node.sleep`, and `expect("a", 100)` is a `wait_for` of an integer. A call stays in its process for a wait of half
a second, and leaves for a longer one. Most programs end with a step that breaks, so that a further attempt replays them.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Final

from tests.sim.programs.grammar import Program, Script, mixed

_LAST: Final = 300.0  # Each script for a wait without a timeout has a value at this time.
# The timeout of most waits is 100 s. A call leaves about 25 ms after the beginning of its wait.
# A class whose script has the value "unfit" drops each text. Any other class is stuck with a text, until the world replaces it.
SCRIPTS: Final[list[Script]] = [
    (),
    ((0.0, 1),),
    ((0.0, 1), (0.0, 2)),
    ((0.0, "unfit"),),
    ((0.0, "unfit"), (0.0, 1)),
    ((0.027, 1),),
    ((0.027, "unfit"), (0.029, 1)),
    ((50.0, 1), (50.0, 1)),
    ((50.0, 1), (50.05, 2)),
    ((30.0, "unfit"), (60.0, 1)),
    ((30.0, "unfit"),),
    ((99.999, "unfit"), (99.9995, 1)),
    ((99.999, "unfit"), (100.005, 1)),  # The late value arrives before the call has dropped the first one.
    ((100.01, 1),),
    ((150.0, 1),),
    ((0.0, "text"), (0.0, 1)),
    ((99.999, "text"),),
]
# Programs with these scripts meet each kind of fault, including further signals. The other programs only lose their process.
SWEPT_SCRIPTS: Final[list[Script]] = [(), ((_LAST, 9),), ((50.0, 1), (50.05, 2))]
_FEW_SCRIPTS: Final = [SCRIPTS[each] for each in (0, 1, 5, 9, 10, 13, 16)]

# Each value from this one on goes to the queue "q", and has an id of its own.
QUEUED: Final = 100
_QUEUE_SCRIPTS: Final[list[Script]] = [
    ((0.0, 100), (0.0, 101), (0.0, 100), (0.0, 102)),
    ((0.027, 100), (0.028, 101), (50.0, 100), (50.0, 102)),
    ((44.999, 100), (45.001, 101), (145.001, 102)),
]

_THEN: Final = 'await step(f"pay {outcome}", "breaks")'
_EXPECT: Final = 'await expect("a", 100)'
_UNDO: Final = 'except CallCancelled:\n    await step("undo", "breaks")\n    await nap("after undo", 100)\n'
SEQUENCES: Final = [
    f"outcome = {_EXPECT}\n{_THEN}",
    f"{_EXPECT}",
    f'outcome = await expect("a", 0)\n{_THEN}',
    f'outcome = await expect("a", 0.5)\n{_THEN}',
    f'outcome = await expect("a", None)\n{_THEN}',
    f'await step("request", "works")\noutcome = {_EXPECT}\nif outcome:\n    await nap("b", 100)\n{_THEN}',
    f'await nap("b", 40)\noutcome = await expect("a", 60)\n{_THEN}',
    f'for turn in range(3):\n    if outcome := await expect("a", 40):\n        break\n    await step(f"remind {{turn}}", "works")\n{_THEN}',
    f"try:\n    outcome = {_EXPECT}\n    await refuse_cancel()\n{_UNDO}else:\n    {_THEN}",
]
SLEEPS: Final = [
    *(f'await nap("a", {seconds})\nawait step("b", "{then}")' for seconds in (0, 0.5, 100) for then in ("works", "breaks")),
    'for turn in range(3):\n    await nap("a", 50)',
    'await step("a", "breaks")\nawait nap("b", 100)',
    f'try:\n    await nap("a", 100)\n{_UNDO}await step("b", "works")',
    'try:\n    await step("a", "refuses")\nexcept Refused:\n    await nap("b", 100)\nawait step("c", "breaks")',
    'await ask("a", "sleeps")\nawait step("b", "breaks")',
    *(f'try:\n    await ask("a", "sleeps", timeout={limit})\nexcept Exception:\n    await step("b", "breaks")' for limit in (50, 150)),
    'try:\n    await ask("a", "sleeps", give_up_after=50)\nexcept Exception:\n    await nap("b", 100)',
]
_DRAIN: Final = 'outcome = []\nwhile value := await expect("q", 100):\n    outcome.append(value)\n'
QUEUES: Final = [_DRAIN + _THEN, _DRAIN + '    await step(f"note {value}", "breaks")\n' + _THEN]
_HANDLED: Final = 'try:\n    await step("{}", "refuses")\nexcept Refused:\n    await step("note {}", "works")\n'
# The sleep "open" must accept a cancel. The last step of the second program must not.
ALLOWING: Final = [
    _HANDLED.format("a", "a") + 'allow_cancel()\nawait nap("open", 100)\nawait step("b", "breaks")',
    'await refuse_cancel()\nallow_cancel()\nawait nap("open", 100)\n' + _HANDLED.format("b", "b"),
]
# These run beside a `wait_for`, or beside a sleep.
RIVALS: Final = [
    'nap("b", 0.5)',
    'nap("b", 45)',
    'nap("b", 100)',
    'expect("b", 70)',
    'step("b", "lingers")',
    'step("b", "breaks")',
    'step("b", "stays down")',
    'ask("b", "lingers")',
    'ask("b", "sleeps")',
    'patient(ask("b", "sleeps", timeout=45))',
]
_TASKS: Final = "a = asyncio.create_task({a})\nb = asyncio.create_task({b})\n"
_FIRST: Final = _TASKS + "done, _ = await asyncio.wait([a, b], return_when=asyncio.FIRST_COMPLETED)\noutcome = a in done\n"
JOINS: Final = [
    _FIRST + "a.cancel()\nb.cancel()\n",
    _FIRST + 'await step(f"note {{outcome}}", "works")\nawait gather(a, b)\n',
    "await gather({a}, {b})\noutcome = None\n",
    "await group({a}, {b})\noutcome = None\n",
]
# The method reacts to a branch that ends by itself, or that hands its outcome up through further tasks.
_BRANCH: Final = "async def branch():\n    await {}\n    {}\n"
NESTED: Final = [
    *(_BRANCH.format(wait, "await sleep(1)") for wait in ("sleep(45)", 'nap("b", 45)')),
    *(_BRANCH.format(f'{join}(nap("b", 45), nap("c", 20))', "return") for join in ("gather", "group")),
    _BRANCH.format('gather(gather(gather(nap("b", 45))))', "return"),
]
# A branch raises, and its error passes through a `gather` or a `TaskGroup` that has another open wait.
_RAISES: Final = 'async def branch():\n    await nap("b", 45)\n    raise Refused\ntry:\n    await {}(branch(), {})\nexcept* Refused:\n'


def _scripts(text: str, scripts: list[Script]) -> list[Script]:
    if 'expect("a"' not in text:
        return [()]
    return [(*each, (_LAST, 9)) for each in scripts] if "None)" in text else scripts


def _branches() -> Iterator[str]:
    for join, wait, rival in itertools.product(JOINS, ('expect("a", 100)', 'nap("a", 100)'), RIVALS):
        yield join.format(a=wait, b=rival) + _THEN
    for branch, join in itertools.product(NESTED, JOINS[:2]):
        yield branch + join.format(a='expect("a", 100)', b="branch()") + _THEN
    for join in ("gather", "group"):
        yield _RAISES.format(join, 'nap("a", 100)') + '    await step("undo", "breaks")'
    # The call stops a wait, and then waits for the same name again.
    yield JOINS[0].format(a='expect("a", 100)', b='nap("b", 45)') + f'await nap("c", 10)\nif not outcome:\n    {_EXPECT}\n{_THEN}'


@cache
def waiting_programs() -> list[Program]:
    found = [
        Program(text, is_async, signals=script)
        for text, script in _with((*SEQUENCES, *SLEEPS, *ALLOWING), SCRIPTS)
        for is_async in (True, False)
    ]
    found += [Program(text, True, signals=script) for text, script in _with(_branches(), _FEW_SCRIPTS)]
    races = [JOINS[0].format(a='expect("q", 100)', b=f'nap("b", {seconds})') + QUEUES[0] for seconds in (0, 45)]
    for text, script in itertools.product((*QUEUES, *races), _QUEUE_SCRIPTS):
        found += [Program(text, is_async, signals=script) for is_async in ((True,) if text in races else (True, False))]
    return mixed(found)


def _with(texts: Iterable[str], scripts: list[Script]) -> list[tuple[str, Script]]:
    return [(text, script) for text in texts for script in _scripts(text, scripts)]
