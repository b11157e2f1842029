"""Read the metrics and the warnings of a node."""

from __future__ import annotations

from coterie import Cluster
from tests.support.http import fetch


def metric(address: str, series: str) -> float:
    text = fetch(f"http://{address}/metrics")[1]
    return float(dict(line.rsplit(" ", 1) for line in text.splitlines())[series])


def warned(cluster: Cluster, words: str) -> list[str]:
    return [text for text in cluster.status().warnings if words in text]
