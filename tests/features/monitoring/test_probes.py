"""`/livez`, `/readyz` and `/healthz` over HTTP in every state of a node."""

from __future__ import annotations

import subprocess

import httpx
import pytest

from coterie import Cluster, Config, Indeterminate, StorageError
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.raft.messages import RaftView
from coterie.node.departure import Departure
from coterie.node.start import Components
from coterie.transport.secret import new_secret
from tests.support.manifests import compose
from tests.support.ports import free_address
from tests.support.waiting import eventually

FREE = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
OK = (200, "ok")


def probes(addr: str) -> dict[str, tuple[int, str]]:
    answers = {path: httpx.get(f"http://{addr}/{path}", trust_env=False, timeout=20) for path in ("healthz", "livez", "readyz")}
    return {path: (answer.status_code, answer.text) for path, answer in answers.items()}


def test_probes_of_a_starting_and_running_and_stopping_node(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: dict[str, dict[str, tuple[int, str]]] = {}
    open_raft, leave = Components._open_raft, Departure.leave_gracefully

    def starting(components: Components, *arguments: object) -> object:
        seen["starting"] = probes(components.addresses["mgmt"])
        return open_raft(components, *arguments)  # type: ignore[arg-type,func-returns-value]

    def stopping(departure: Departure, raft: RaftView, process: str, returns: bool) -> None:
        seen["stopping"] = probes(addr)
        leave(departure, raft, process, returns)

    monkeypatch.setattr(Components, "_open_raft", starting)
    monkeypatch.setattr(Departure, "leave_gracefully", stopping)
    with Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, **FREE)) as node:
        addr = node.ref.addresses()["mgmt"]
        eventually(lambda: probes(addr)["readyz"] == OK, "the node leads", within=10)
        seen["running"] = probes(addr)
    assert seen == {
        "starting": {"healthz": OK, "livez": OK, "readyz": (503, "this node is starting")},
        "running": {"healthz": OK, "livez": OK, "readyz": OK},
        "stopping": {"healthz": OK, "livez": OK, "readyz": (503, "this node is stopping")},
    }


def test_a_node_without_a_leader_is_alive_but_not_ready() -> None:
    with Cluster(Config(node_id="n1", in_memory=True, **FREE)) as node:
        assert probes(node.ref.addresses()["mgmt"]) == {"healthz": OK, "livez": OK, "readyz": (503, "no leader is known")}


def test_a_failed_node_is_neither_alive_nor_ready_and_says_why(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path, isolation="thread", **FREE)) as node:
        addr = node.ref.addresses()["mgmt"]
        eventually(lambda: probes(addr)["readyz"] == OK, "the node leads", within=10)

        def full(environment: LmdbEnvironment, work: object) -> None:
            raise StorageError("no space left on device")

        monkeypatch.setattr(LmdbEnvironment, "write", full)
        with pytest.raises((StorageError, Indeterminate)):
            node.publish("t", b"x")
        eventually(lambda: probes(addr)["livez"][0] == 503, "the node has failed", within=10)
        answers = probes(addr)
        assert answers["healthz"] == OK, "like go-cluster: the process serves"
        assert answers["livez"][0] == answers["readyz"][0] == 503
        assert "no space left on device" in answers["livez"][1]
        assert "no space left on device" in answers["readyz"][1]


@pytest.mark.parametrize("leads", [True, False])
def test_the_port_for_probes_needs_no_certificate_and_tells_nothing_else(leads: bool) -> None:
    addr = free_address()
    check = [word.replace("17949", addr.rpartition(":")[2]) for word in compose()["services"]["n1"]["healthcheck"]["test"][1:]]
    with Cluster(Config(node_id="n1", in_memory=True, bootstrap=leads, secret=new_secret(), probe_addr=addr, **FREE)):
        ready = OK if leads else (503, "not ready; `coterie probe ready` says why")
        eventually(lambda: probes(addr) == {"healthz": (404, "Not Found"), "livez": OK, "readyz": ready})
        assert httpx.get(f"http://{addr}/status", trust_env=False, timeout=20).status_code == 404
        assert (subprocess.run(check, check=False).returncode == 0) is leads
    assert subprocess.run(check, capture_output=True, check=False).returncode != 0
