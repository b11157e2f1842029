"""Seed sources: a static list, files, an environment variable, DNS (`dns_seeds`)."""

from __future__ import annotations

import glob
import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from coterie.actors.config import Config
from coterie.actors.config.hosts import parse_hosts
from coterie.actors.membership.replica_seeds import MAX_SEEDS, HostSeeds, RecentSeeds
from coterie.actors.membership.seed_source import Discovery, Found, seed_problem
from coterie.actors.runtime.arguments import items
from coterie.transport.addresses import is_ip, parse_address
from coterie.transport.text_files import ascii_text

MAX_FILE_BYTES: Final = 1 << 20
PROBLEMS_SHOWN: Final = 5  # At most this many invalid lines of one source are reported.


class StaticSeeds:
    """The seeds in a comma-separated list such as `10.0.0.1:7946,10.0.0.2:7946`."""

    refresh: float | None = None

    def __init__(self, csv: str) -> None:
        self._found = Found(tuple(dict.fromkeys(filter(None, (part.strip() for part in csv.split(","))))))

    def find(self) -> Found:
        return self._found


class FileSeeds:
    """The seeds in files, or in an environment variable.

    Each refresh reads the files again, since network file systems don't report changes. If a file is unreadable or contains no seed, its
    previous seeds stay in use: somebody may be rewriting it, or its volume may not be mounted.

    Args:
        path: A file, or a pattern such as `/etc/cluster/*.seeds`. "" for none.
        variable: The name of an environment variable, or "" for none. If the variable has a value, the files are ignored.
    """

    def __init__(self, path: str, variable: str, refresh: float, environ: Mapping[str, str] = os.environ) -> None:
        self.refresh: float | None = refresh
        self._path, self._variable, self._environ = path, variable, environ
        self._last: dict[str, tuple[str, ...]] = {}  # This maps each file to the latest valid seeds in it.

    def find(self) -> Found:
        value = self._environ.get(self._variable, "") if self._variable else ""
        if value.strip():
            return _parse(value, self._variable)
        if self._path:
            return self._find_in_files()
        return Found((), (f"the environment variable {self._variable} is not set, and neither is file_path; set one of them",))

    def _find_in_files(self) -> Found:
        names = [self._path]
        if glob.has_magic(self._path):
            # `pathlib` accepts no absolute pattern.
            names = sorted(glob.glob(self._path, recursive=True))  # noqa: PTH207
        if not names:
            stay = "; the previous seeds stay in use" if any(self._last.values()) else ""
            return Found(self._seeds(), (f"no file matches {self._path}{stay}",))
        problems: list[str] = []
        last, self._last = self._last, {}  # The seeds of a deleted file are dropped if other files match.
        for name in names:
            try:
                found = _parse(_read(name), name)
            except OSError as error:
                found = Found((), (f"{name} cannot be read: {getattr(error, 'strerror', None) or error}",))
            problems += found.problems or ([] if found.seeds else [f"{name} contains no seed"])
            self._last[name] = found.seeds or last.get(name, ())
            if self._last[name] and not found.seeds:
                problems.append(f"the previous seeds of {name} stay in use")
        return Found(self._seeds(), tuple(problems))

    def _seeds(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(seed for seeds in self._last.values() for seed in seeds))


def _parse(text: str, source: str) -> Found:
    """Parse seeds separated by commas, spaces or line breaks. `#` begins a comment."""
    seeds: dict[str, None] = {}
    problems: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        for part in items(line.partition("#")[0]):
            problem = seed_problem(part)
            if problem:
                problems.append(f"{source}, line {number}: {problem}")
            else:
                seeds[part] = None
    if len(problems) > PROBLEMS_SHOWN:
        problems[PROBLEMS_SHOWN:] = [f"{source}: {len(problems) - PROBLEMS_SHOWN} more entries are not valid seeds"]
    return Found(tuple(seeds), tuple(problems))


def _read(name: str) -> str:
    """Return the contents of a file. Raises OSError."""
    path = Path(name)
    found = path.stat()
    if not stat.S_ISREG(found.st_mode):  # Reading a pipe might never end.
        raise OSError("it is not a regular file")
    if found.st_size > MAX_FILE_BYTES:
        raise OSError(f"it has {found.st_size} bytes, but the limit is {MAX_FILE_BYTES}")
    with path.open("rb") as file:
        return ascii_text(file.read(MAX_FILE_BYTES))


# -- from the configuration -----------------------------------------------------------------------------------------------------------


class _WithStaticSeeds:
    """Combines `seeds_csv` with another source, up to `MAX_SEEDS` seeds in total."""

    def __init__(self, static: StaticSeeds, source: Discovery) -> None:
        self._static, self._source = static, source

    @property
    def refresh(self) -> float | None:
        return self._source.refresh

    def find(self) -> Found:
        found = self._source.find()
        seeds = tuple(dict.fromkeys((*self._static.find().seeds, *found.seeds)))
        if len(seeds) <= MAX_SEEDS:
            return Found(seeds, found.problems)
        return Found(seeds[:MAX_SEEDS], (*found.problems, f"there are {len(seeds)} seeds; only the first {MAX_SEEDS} are used"))


def has_seeds(config: Config) -> bool:
    """Return whether the configuration lists seeds, or names a source of seeds."""
    return bool(config.hosts) or config.discovery_kind != "static" or bool(StaticSeeds(config.seeds_csv).find().seeds)


def configured_discovery(config: Config) -> Discovery:
    """Return the source of seeds. Another `discovery_kind` replaces `hosts`."""
    static = StaticSeeds(config.seeds_csv)
    if not config.hosts:
        return _of_kind(config, static)
    if config.discovery_kind != "static":
        return RecentSeeds(_of_kind(config, static))
    hosts, bind = parse_hosts(config.hosts), parse_address(config.mem_bind)
    source = _WithStaticSeeds(static, HostSeeds(hosts, "" if bind.everywhere else bind.host, config.disc_refresh))
    return RecentSeeds(source, fixed=all(is_ip(host.name) or host.name == "localhost" for host in hosts))


def _of_kind(config: Config, static: StaticSeeds) -> Discovery:
    if config.discovery_kind == "static":
        return static
    if config.discovery_kind == "file":
        return _WithStaticSeeds(static, FileSeeds(config.file_path, config.file_env, config.disc_refresh))
    # Importing dnspython takes a tenth of a second.
    from coterie.actors.membership.dns_seeds import DnsSeeds
    from coterie.transport.name_lookup import Resolver

    return _WithStaticSeeds(static, DnsSeeds(config.dns_names(), config.dns_port, config.disc_refresh, Resolver(config.dns_servers())))
