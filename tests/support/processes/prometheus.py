"""A real Prometheus with the rules of `deploy/` and shorter durations."""

from __future__ import annotations

import contextlib
import http.server
import json
import re
import shutil
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.http import fetch
from tests.support.ports import free_address
from tests.support.waiting import eventually

ROOT: Final = Path(__file__).parents[3]
RULES: Final = ROOT / "deploy/prometheus/rules.yml"
DASHBOARDS: Final = tuple(sorted((ROOT / "deploy/grafana").glob("*.json")))
MISSING: Final = next(
    (f"{tool} is not installed: apt-get install prometheus" for tool in ("prometheus", "promtool") if not shutil.which(tool)), ""
)

SCRAPE_EVERY: Final = "2s"
SHORTEST, LONGEST = 8, 30  # seconds


def alerts() -> list[dict[str, Any]]:
    """Return the alert rules of `deploy/`."""
    return [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


def scaled(duration: str) -> str:
    """Turn minutes into seconds, within 8 s (several scrapes) and 30 s."""
    number, unit = re.fullmatch(r"(\d+)([smhd])", duration).groups()  # type: ignore[union-attr]
    seconds = int(number) * {"s": 1, "m": 60, "h": 3600, "d": 86400}[unit]
    return f"{min(max(seconds // 60, SHORTEST), LONGEST)}s"


def scaled_rules() -> str:
    """Return the rules with shorter durations and unchanged thresholds.

    Scales `for`, ranges and offsets.
    """
    return re.sub(r"(?<=for: )\w+|(?<=\[)\w+(?=\])|(?<=offset )\w+", lambda found: scaled(found[0]), RULES.read_text())


def dashboard_queries() -> list[tuple[str, str, str]]:
    """Return (dashboard, panel, query) for every query."""
    found = []
    for path in DASHBOARDS:
        for panel in json.loads(path.read_text())["panels"]:
            found += [(path.stem, panel["title"], target["expr"]) for target in panel.get("targets", ())]
    return found


def filled_in(query: str, job: str, instances: str = ".*") -> str:
    """Replace the variables of a query, as Grafana does."""
    values = {"__rate_interval": "10s", "__range": "1m", "job": job, "instance": instances, "topic": ".*", "node": ".*"}
    return re.sub(r"\$(\w+)", lambda match: values[match[1]], query)


def metrics_in(query: str) -> set[str]:
    return set(re.findall(r"\b(?:coterie|go_cluster|process)_\w+", query))


class Prometheus:
    """Prometheus in a process.

    `jobs` maps a job to its part of `scrape_configs`, or to host:port addresses.
    """

    def __init__(self, directory: Path, jobs: dict[str, list[str] | dict[str, Any]], rules: str, every: str = SCRAPE_EVERY) -> None:
        self._directory, self.address = directory, free_address()
        times = {"scrape_interval": every, "scrape_timeout": every, "evaluation_interval": every}
        scrapes = [
            {"job_name": job, **(found if isinstance(found, dict) else {"static_configs": [{"targets": found}]})}
            for job, found in jobs.items()
        ]
        (directory / "rules.yml").write_text(rules)
        (directory / "prometheus.yml").write_text(yaml.safe_dump({"global": times, "rule_files": ["rules.yml"], "scrape_configs": scrapes}))

    @contextlib.contextmanager
    def running(self) -> Iterator[Prometheus]:
        log = self._directory / "prometheus.log"
        with log.open("wb") as stderr:
            process = subprocess.Popen(
                [
                    "prometheus",
                    f"--config.file={self._directory / 'prometheus.yml'}",
                    f"--storage.tsdb.path={self._directory / 'data'}",
                    f"--web.listen-address={self.address}",
                    "--log.level=warn",
                ],
                stdout=stderr,
                stderr=stderr,
            )
        try:
            eventually(lambda: process.poll() is not None or self._ready(), "Prometheus is ready", within=30)
            assert process.poll() is None, log.read_text()
            yield self
        finally:
            process.terminate()
            try:
                process.wait(15)
            finally:
                process.kill()
                process.wait()

    def _ready(self) -> bool:
        try:
            return fetch(f"http://{self.address}/-/ready", timeout=5)[0] == 200
        except OSError:
            return False

    def query(self, text: str) -> list[tuple[dict[str, str], float]]:
        """Return the result of a query as (labels, value) pairs."""
        return [(row["metric"], float(row["value"][1])) for row in self._ask("query", query=text)["result"]]

    def types(self) -> dict[str, str]:
        """Return the type of each metric, as Prometheus parsed it."""
        return {metric: rows[0]["type"] for metric, rows in self._ask("metadata").items()}

    def _ask(self, what: str, **parameters: str) -> Any:
        """Ask the API; raise AssertionError with Prometheus' message when it refuses."""
        status, text = fetch(f"http://{self.address}/api/v1/{what}?{urllib.parse.urlencode(parameters)}")
        assert status == 200, f"{parameters}: {text}"
        return json.loads(text)["data"]

    def firing(self, job: str) -> dict[str, set[str]]:
        """Return the instances for which each alert fires; "" is the whole job."""
        found: dict[str, set[str]] = {}
        for labels, _ in self.query(f'ALERTS{{alertstate="firing", job="{job}"}}'):
            found.setdefault(labels["alertname"], set()).add(labels.get("instance", ""))
        return found

    def wait_firing(self, job: str, alert: str, *instances: str, deadline: float = 60) -> None:
        """Wait until the alert fires for one of `instances`, or for any if none.

        "" is the whole job.
        """
        last: dict[str, set[str]] = {}

        def fires() -> bool:
            last.clear()
            last.update(self.firing(job))
            return bool(last.get(alert, set()) & set(instances) if instances else alert in last)

        try:
            eventually(fires, f"{alert} of {job} fires for {' or '.join(instances) or 'it'}", within=deadline)
        except AssertionError as error:
            raise AssertionError(f"{error}; firing: {last}") from None

    def wait_seen(self, job: str, alerts: Iterable[str], deadline: float = 90) -> None:
        """Wait until each alert has fired, if only for a moment."""
        seen: set[str] = set()

        def all_seen() -> bool:
            seen.update(self.firing(job))
            return seen.issuperset(alerts)

        try:
            eventually(all_seen, f"{', '.join(alerts)} of {job} fire", within=deadline)
        except AssertionError as error:
            raise AssertionError(f"{error}; seen: {seen}") from None

    def wait_quiet(self, job: str, alert: str, deadline: float = 60) -> None:
        eventually(lambda: alert not in self.firing(job), f"{alert} is resolved", within=deadline)


@contextlib.contextmanager
def exposing(text: Callable[[], bytes]) -> Iterator[str]:
    """Serve these metrics over HTTP and return the host:port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = text()
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class's name
            return

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()
