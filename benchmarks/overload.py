"""Measures overload, with callers that wait 2 s and try three times. `python -m benchmarks.overload`.

spike   half the capacity, three times the capacity for 6 s, and then half again
flood   three times the capacity throughout
ticks   asks to idle keys while 50,000 timers are due
slow    keys beside a named actor, with syncs of 55 ms and calls that take no time

`spike` and `flood` fail unless each refused ask has no effect, and each accepted one exactly one.
`tasks`, `publishes`, `locks`, `maps` and `cache` offer the spike to these features. They have no target.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from functools import partial
from pathlib import Path

from benchmarks import sites
from benchmarks.rows import Row, absolute, info
from benchmarks.sites import Site

CALL = {"sleep": 0.1, "compute": 0.01}  # seconds; the worker then answers about 150 or 90 asks a second
TICK = {"sleep": 0.002, "compute": 0.0002}
TICKS = 50_000
NORMAL, HIGH = 0.5, 3.0  # shares of the capacity
SPIKE = ((1, NORMAL), (6, HIGH), (5, NORMAL), (5, NORMAL), (5, NORMAL), (3, NORMAL))  # the last begins 15 s after the spike
FLOOD = ((5, HIGH),) * 5  # the last counts, since the asks from before the first refusal can take 15 s
CALLERS = {"asks": 32, "tasks": 32, "publishes": 64, "locks": 4, "maps": 64, "cache": 64}  # that measure the capacity
SLOW_SYNC = 0.055
TICKS_TIME = "time to work off the ticks"


def offer(site: Site, options: argparse.Namespace, feature: str, plan: tuple[tuple[int, float], ...]) -> tuple[float, dict[str, float]]:
    """Print the rates of each phase. Returns the capacity, and the rates of the last phase."""
    site.worker("cost", **{options.calls: CALL[options.calls]})
    capacity = site.caller("choose", feature=feature, callers=CALLERS[feature], seconds=max(0.3, 2 * options.scale), ids=options.ids)
    phases = site.caller("offer", phases=[(seconds * options.scale, share * capacity) for seconds, share in plan])
    print(f"{feature}, per second: capacity {capacity:.0f}", file=sys.stderr)
    for (seconds, share), rates in zip(plan, phases, strict=True):
        listed = ", ".join(f"{name} {rate:.0f}" for name, rate in rates.items())
        print(f"  {seconds * options.scale:g} s at {share:g} times: {listed}", file=sys.stderr)
    if feature == "asks":
        site.worker("cost")
        print(f"  the effects are right: {site.caller('audit')}", file=sys.stderr)
    return capacity, phases[-1]


def spike(site: Site, options: argparse.Namespace, feature: str = "asks") -> list[Row]:
    _, rates = offer(site, options, feature, SPIKE)
    what = f"{feature}: answers in time, {15 * options.scale:g} s after a spike, of the normal load"
    share = 100 * rates["answered"] / rates["offered"]
    return [absolute(what, share, "%", 95) if feature == "asks" else info(what, share, "%")]


def flood(site: Site, options: argparse.Namespace) -> list[Row]:
    capacity, rates = offer(site, options, "asks", FLOOD)
    return [absolute("asks: answers in time at three times the capacity, of that capacity", 100 * rates["answered"] / capacity, "%", 70)]


def ticks(site: Site, options: argparse.Namespace) -> list[Row]:
    count = max(1, int(TICKS * options.scale))
    site.worker("cost", **{options.calls: TICK[options.calls]})
    due = site.caller("plan", count=count)
    time.sleep(max(0, due - time.time()))
    while True:
        site.caller("probe")
        time.sleep(0.25)
        if site.worker("ticks")[0] >= count:
            break
        if time.time() > due + 600:
            raise RuntimeError(f"only {site.worker('ticks')[0]} of {count} ticks have run after ten minutes")
    seconds = time.time() - due
    probes = site.caller("probed")
    site.caller("drain")
    if (ran := site.worker("ticks")) != [count, count]:
        raise RuntimeError(f"{count} timers have caused {ran[0]} ticks of {ran[1]} keys")
    print(f"ticks: {len(probes)} asks, whose median is {statistics.median(probes):.2f} s; they time out at 10 s", file=sys.stderr)
    return [
        absolute(f"slowest ask to an idle key, while {count:,} ticks are due", max(probes), "s", 1, at_least=False),
        info(TICKS_TIME, seconds, "s"),
    ]


def slow(site: Site, options: argparse.Namespace) -> list[Row]:
    site.slow_down(SLOW_SYNC, site.trip)
    keys, named = (site.caller("rate", named=named, callers=400, seconds=max(0.1, 4 * options.scale)) for named in (False, True))
    print(f"slow syncs, per second: keys {keys:.0f}, a named actor {named:.0f}", file=sys.stderr)
    return [absolute("keys with syncs of 55 ms, against a named actor", keys / named, "×", 0.7)]


TABLE = {"spike": spike, "flood": flood, "ticks": ticks, "slow": slow}
PARTS = TABLE | {feature: partial(spike, feature=feature) for feature in CALLERS if feature != "asks"}


def main() -> None:
    parser = sites.parser(__doc__, list(PARTS), list(TABLE))
    parser.add_argument("--calls", choices=list(CALL), default="sleep")
    parser.add_argument("--ids", action="store_true", help="the attempts of an ask share a message_id")
    parser.add_argument("--sync", type=float, default=0.0, metavar="MS", help="add this time to each sync")
    parser.add_argument("--trip", type=float, default=0.0, metavar="MS", help="add this time to each round trip between hosts")
    options = parser.parse_args()

    def measure(part: str, checkout: Path) -> list[Row]:
        print(f"== {part}: {checkout}, nodes: {options.nodes}, calls that {options.calls}", file=sys.stderr)
        with sites.running(options.nodes, checkout, distant=options.trip > 0) as site:
            site.slow_down(options.sync / 1e3, options.trip / 1e3)
            return PARTS[part](site, options)

    found = [
        row._replace(value=row.figure / row.baseline, bound=1.2, at_least=False) if row.what == TICKS_TIME and row.baseline else row
        for row in sites.compare(options, measure)
    ]
    sites.show(options, found)


if __name__ == "__main__":
    main()
