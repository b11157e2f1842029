"""Lists the programs that fail: a body, in a frame that reacts to its error.

A program is the text of a method. For example, `step("a", "refuses")` is a step whose service behaves like `SERVICES["refuses"]`.
`world.Calls` has the names that it uses. They note what they raise, and so does `watch`.
"""

from __future__ import annotations

import hashlib
import itertools
import textwrap
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

LIMIT: Final = 10.0  # seconds of a timeout, and of `give_up_after`
QUICK: Final = 0.1
SLOW: Final = 13.0
LATENCY: Final = 0.002  # on each way between a process and its node


class Service(NamedTuple):
    """How the first runs of a step or a callee end. Later runs succeed quickly."""

    seconds: float = QUICK
    error: str = ""
    runs: int = 1


SERVICES: Final = {
    "works": Service(),
    "lingers": Service(0.6 * LIMIT),
    "refuses": Service(error="Refused"),
    "refuses later": Service(1.0, "Refused"),
    "breaks": Service(error="ConnectionError", runs=2),  # twice, so that an attempt fails without any new work
    "hangs": Service(SLOW),
    "hangs and breaks": Service(SLOW, "ConnectionError"),
    "hangs and refuses": Service(SLOW, "Refused"),
    "just misses": Service(LIMIT - 2.5 * LATENCY),  # the timeout fires while its result is being stored
    "is down": Service(2.0, "ConnectionError", runs=5),
    "takes": Service(1.0, runs=1000),
    "stays down": Service(2.0, "ConnectionError", runs=8),  # This outlasts the time for which a coroutine stays in its process.
}


Script = tuple[tuple[float, int | str], ...]  # Each signal has its time in seconds, and its value.


class Program(NamedTuple):
    text: str
    is_async: bool
    deployed: str = ""  # The text that replaces `text` at the fault of a run, if any.
    may_depart: bool = False  # Whether a retry may take another path, by chance or through its deploy.
    signals: Script | None = None  # The signals for the wait "a". It is None unless the program is in `waiting_grammar`.
    is_ask: bool = False

    @property
    def id(self) -> str:
        signals = "" if self.signals is None else repr(self.signals)
        return hashlib.sha256((self.source + self.deployed + signals + "ask" * self.is_ask).encode()).hexdigest()[:8]

    @property
    def after_deploy(self) -> Program:
        return self._replace(text=self.deployed or self.text, deployed="")

    @property
    def source(self) -> str:
        source = "async def method():\n" + _indented(self.text)
        return source if self.is_async else source.replace("await ", "").replace("async ", "")


def _indented(text: str) -> str:
    return textwrap.indent(text, "    ")


def _waits(kind: str, *services: str, option: str = "") -> list[str]:
    return [f'{kind}("?", "{service}"{option and f", {option}=LIMIT"})' for service in services]


def _named(name: str, waits: list[str]) -> list[str]:
    return [wait.replace("?", name) for wait in waits]


HANGING: Final = ("hangs", "hangs and breaks", "hangs and refuses")
FAILING: Final = [
    *_waits("step", "works", "refuses", "breaks"),
    *_waits("ask", "refuses", "breaks"),
    *_waits("ask", *HANGING, option="timeout"),
    *_waits("step", "is down", "hangs", "refuses", option="give_up_after"),
    *_waits("ask", "is down", "hangs", option="give_up_after"),
]
CANCELLED: Final = [*_waits("step", "hangs", "just misses"), *_waits("thread", *HANGING), *_waits("ask", *HANGING)]
FAILING_IN_PAIRS: Final = [
    *_waits("step", "refuses later"),
    *_waits("ask", "refuses later"),
    *_waits("ask", "hangs", option="timeout"),
    *_waits("step", "is down", option="give_up_after"),
]
SLOW_IN_PAIRS: Final = [*_waits("step", "hangs"), *_waits("ask", "hangs")]
PARTNERS: Final = [*SLOW_IN_PAIRS, *_waits("step", "lingers", "refuses"), *_waits("ask", "hangs", option="timeout")]
UNDOS: Final = [*_waits("step", "works", "breaks"), *_waits("ask", "breaks")]

_TRY: Final = "try:\n    with watch('try'):\n        BODY\n"
_EXCEPT: Final = _TRY + "except Exception as error:\n"
_UNDO: Final = _EXCEPT + "    await UNDO\n"
MAIN_FRAMES: Final = [_UNDO, _UNDO + "    raise", _UNDO + "    raise RuntimeError", _TRY + "finally:\n    await UNDO"]
FRAMES: Final = [
    *MAIN_FRAMES,
    _UNDO + "    raise RuntimeError from error",
    _UNDO + "    raise TimeoutError",
    _UNDO + "    raise Refused",
    _UNDO + "    raise ExceptionGroup('both', [error, RuntimeError()])",
    _EXCEPT + "    pass\nawait UNDO",
    _EXCEPT + "    raise RuntimeError",
    "BODY",
    "for turn in range(2):\n"
    + _indented(_TRY.replace("'try'", "f'try {turn}'") + "    break\nexcept Exception:\n    pass\n")
    + "await UNDO",
]
# These have a third wait of their own.
LONG_FRAMES: Final = [
    _UNDO + 'else:\n    await step("c", "breaks")',
    _UNDO + '    await ask("c", "hangs", timeout=LIMIT)',
    _UNDO + '    await step("c", "refuses")',
    _UNDO + '    raise\nfinally:\n    await step("c", "works")',
    _UNDO + '    async with timeout("undo"):\n        await step("c", "hangs")',
    'await step("c", "works")\nawait refuse_cancel()\n' + _UNDO,
    "async def branch():\n" + _indented(_UNDO) + 'await gather(branch(), step("c", "hangs and breaks"))',
    "async def branch():\n" + _indented(_UNDO) + 'await group(branch(), ask("c", "hangs", timeout=1.2 * LIMIT))',
    'async with timeout("outer", 1.2 * LIMIT):\n' + _indented(_UNDO + 'await step("c", "hangs")'),
]
_TIMEOUT: Final = 'async with timeout("body"):\n'
_JOINS: Final = ("await {}\nawait {}", "await gather({}, {})", "await group({}, {})")


def _single_bodies() -> Iterator[str]:
    yield from (f"await {wait}" for wait in _named("a", FAILING))
    yield from (f"{_TIMEOUT}    await {wait}" for wait in _named("a", CANCELLED))
    yield from (f"await wait_for({wait})" for wait in _named("a", SLOW_IN_PAIRS))


def _double_bodies() -> Iterator[str]:
    for join, partner in itertools.product(_JOINS, _named("a", PARTNERS)):
        yield from (join.format(partner, wait) for wait in _named("b", FAILING_IN_PAIRS))
        if "timeout=" not in partner:  # two timers of the same length would race
            yield from (_TIMEOUT + _indented(join.format(partner, wait)) for wait in _named("b", SLOW_IN_PAIRS))
    for wait in _named("a", SLOW_IN_PAIRS):
        yield _TIMEOUT + _indented(f'try:\n    await {wait}\nfinally:\n    await step("b", "works")')


def _framed(frame: str, body: str, undo: str) -> str:
    margin = frame.partition("BODY")[0].rpartition("\n")[2]
    return frame.replace("BODY", body.replace("\n", "\n" + margin)).replace("UNDO", undo).rstrip()


def mixed(found: list[Program]) -> list[Program]:
    """Sort programs by their ids, so that any slice is a fair sample."""
    return sorted(found, key=lambda each: each.id)


@cache
def failure_programs() -> list[Program]:
    undos = _named("undo", UNDOS)
    parts = [
        *itertools.product(FRAMES, _single_bodies(), undos),
        *itertools.product(LONG_FRAMES, _single_bodies(), undos[:2]),
        *itertools.product(MAIN_FRAMES, _double_bodies(), undos[:2]),
    ]
    texts = set(itertools.starmap(_framed, parts))
    plain = [text for text in texts if not any(word in text for word in ("async ", "gather", "group(", "wait_for"))]
    return mixed([*(Program(text, True) for text in texts), *(Program(text, False) for text in plain)])
