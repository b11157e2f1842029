"""Real nodes under a secret: all ports, another secret, rotation, and that it stays secret."""

from __future__ import annotations

import base64
import contextlib
import ssl
import threading
import urllib.request
from pathlib import Path

import pytest
from click.testing import CliRunner

from coterie import AccessDenied, Cluster, Config, CoterieError
from coterie.cli import commands, grpc
from coterie.cli.client import Target, exchange, parse_address, tls_of_flags
from coterie.cli.output import CommandError, NoAnswer
from coterie.proto.raft_messages import Header
from coterie.testing import LocalCluster
from coterie.transport.errors import DialError
from coterie.transport.raft_client import identify
from coterie.transport.secret import authority_number, gossip_key, new_secret
from coterie.transport.secret_tls import SecretTls
from coterie.transport.tokens import line_of, new_token
from tests.support.processes.checks import check_outcomes, check_same
from tests.support.processes.nodes import node_of, process_cluster
from tests.support.processes.services import ALONE, running_node
from tests.support.waiting import TIMEOUT, eventually

OLD, NEW = new_secret(), new_secret()
BOTH = f"{OLD},{NEW}"


def target(address: str, secret: str, token: str = "") -> Target:
    return Target((parse_address(address),), TIMEOUT, False, SecretTls(secret) if secret else None, token)


def refusals(addresses: dict[str, str], secret: str) -> dict[str, str]:
    """Return the error of each port that refuses a client with this secret."""
    http, rpc = target(addresses["http"], secret), target(addresses["grpc"], secret)
    calls = {
        "http": lambda: http.get("/status"),
        "grpc": lambda: grpc.status(rpc, rpc.addrs[0]),
    }
    found = {}
    for port, call in calls.items():
        try:
            call()
        except NoAnswer as error:
            found[port] = str(error)
    return found


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory):
    """One node with a secret and roles, and a token that may read."""
    token, auth = new_token(), tmp_path_factory.mktemp("secret") / "auth"
    auth.write_text(line_of("read", token))
    with LocalCluster(1, secret=OLD, auth_file=auth) as cluster:
        yield cluster["n1"], token


@pytest.fixture(scope="module")
def without_tokens():
    with LocalCluster(1, secret=OLD, client_addr="127.0.0.1:0") as cluster:
        yield cluster["n1"]


@pytest.mark.smoke
def test_every_port_refuses_another_secret_and_says_so(secured) -> None:
    addresses = secured[0].ref.addresses()
    errors = refusals(addresses, NEW)
    assert errors.keys() == {"http", "grpc"} and all("has another secret" in error for error in errors.values()), errors
    assert refusals(addresses, "").keys() == {"http", "grpc"}
    with pytest.raises(DialError, match="has another secret"):
        identify(addresses["raft"], Header("n2", "127.0.0.1:1"), TIMEOUT, SecretTls(NEW))
    with pytest.raises(DialError):
        identify(addresses["raft"], Header("n2", "127.0.0.1:1"), TIMEOUT)


def test_a_node_with_another_secret_stays_outside_and_both_say_why(secured) -> None:
    node, _ = secured
    with Cluster(Config(**ALONE | {"node_id": "n2", "bootstrap": False}, secret=NEW, seeds_csv=node.ref.addresses()["gossip"])) as stranger:
        for one, name in ((node, "n1"), (stranger, "n2")):
            warning = f"{name} and a node at 127.0.0.1 have different secrets"
            eventually(lambda one=one, warning=warning: warning in " ".join(one.status(local=True).warnings))
            assert [member.id for member in one.status(local=True).members] == [name]


def test_roles_apply_to_clients_that_have_the_secret(secured) -> None:
    node, token = secured
    address = node.ref.addresses()["http"]
    with pytest.raises(CommandError, match="needs a token"):
        target(address, OLD).get("/status")
    assert exchange(target(address, OLD), parse_address(address), "GET", "/livez")[0] == 200
    assert "Members" in target(address, OLD, token).get("/status")
    with pytest.raises(CommandError, match="the role read does not allow"):
        target(address, OLD, token).post("transfer", {})


def test_a_scraper_needs_only_the_exported_files(secured, tmp_path: Path) -> None:
    node, token = secured
    assert CliRunner().invoke(commands, ["tls", "export", str(tmp_path)], env={"COTERIE_SECRET": OLD}).exit_code == 0
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(tmp_path / "client.pem", tmp_path / "client-key.pem")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    request = urllib.request.Request(f"https://{node.ref.addresses()['http']}/metrics", headers={"Authorization": f"Bearer {token}"})
    with opener.open(request, timeout=TIMEOUT) as answer:
        assert b'coterie_tls_certificate_expiry_timestamp_seconds{certificate="node"}' in answer.read()


@pytest.mark.parametrize("flags", [[], ["--role", "operate"], ["--role", "admin"]], ids=["read", "operate", "admin"])
def test_an_exported_certificate_has_its_role_on_every_port(without_tokens, tmp_path: Path, flags: list[str]) -> None:
    assert CliRunner().invoke(commands, ["tls", "export", str(tmp_path), *flags], env={"COTERIE_SECRET": OLD}).exit_code == 0
    files = {"tls_ca": "ca.pem", "tls_cert": "client.pem", "tls_key": "client-key.pem"}
    settings = {"tls_enable": True, "tls_server_name": "localhost"} | {name: str(tmp_path / file) for name, file in files.items()}
    addresses, tls = without_tokens.ref.addresses(), tls_of_flags(settings)
    http, rpc = (Target((parse_address(addresses[port]),), TIMEOUT, port == "grpc", tls) for port in ("http", "grpc"))
    statuses = [exchange(http, http.addrs[0], "GET", path)[0] for path in ("/metrics", "/status", "/dead-letters", "/backup")]
    assert statuses == [200, 200, 200 if flags else 403, 200 if "admin" in flags else 403]
    assert "Members" in grpc.status(rpc, rpc.addrs[0])
    with pytest.raises(DialError):
        identify(addresses["raft"], Header("n2", "127.0.0.1:1"), TIMEOUT, tls)
    with Cluster(hosts=f"127.0.0.1:{parse_address(addresses['client'])[1] - 4}", request_timeout=TIMEOUT, **settings) as client:
        assert client.map("payout").get("bic") is None
        with contextlib.nullcontext() if flags else pytest.raises(AccessDenied, match="tls export` with the role operate"):
            client.map("payout").put("iban", "B")
    if "admin" not in flags:
        with pytest.raises(CommandError, match="tls export --role admin"):
            rpc.post("leave", {"id": "n9"})


def test_a_changed_secret_file_rotates_three_nodes_under_writes(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        nodes, files = [], [tmp_path / f"secret{number}" for number in range(3)]
        for number, file in enumerate(files):
            file.write_text(OLD + "\n")
            seeds = nodes[0].ref.addresses()["gossip"] if nodes else ""
            settings = ALONE | {"node_id": f"n{number}", "bootstrap": not nodes, "auto_join": True, "seeds_csv": seeds}
            nodes.append(stack.enter_context(Cluster(Config(**settings, secret_file=file))))
        eventually(lambda: [member.suffrage for member in nodes[0].status(local=True).members] == ["voter"] * 3)
        acknowledged, done = [], threading.Event()

        def write() -> None:
            while not done.wait(0.01):
                with contextlib.suppress(CoterieError):  # a busy machine can cause an election
                    key = str(len(acknowledged))
                    nodes[len(acknowledged) % 3].map("m").put(key, 1)
                    acknowledged.append(key)

        writer = threading.Thread(target=write)
        writer.start()
        stack.callback(writer.join)
        stack.callback(done.set)
        for secret, accepted, refused in ((BOTH, NEW, ""), (NEW, NEW, OLD)):
            for node, changed in zip(nodes, (files[:1], files[1:], ()), strict=True):  # first one node, then the others
                for file in changed:
                    file.write_text(secret + "\n")
                addresses = node.ref.addresses()
                eventually(lambda a=addresses, yes=accepted, no=refused: not refusals(a, yes) and len(refusals(a, no)) == 2)
                goal = len(acknowledged) + 6  # two writes through each node, while the nodes differ
                eventually(lambda goal=goal: len(acknowledged) >= goal)
                assert (f"{node.config.node_id} accepts two secrets" in " ".join(node.status(local=True).warnings)) == (secret == BOTH)
        done.set()
        writer.join()
        for node in nodes:
            eventually(lambda node=node: set(node.map("m").keys()) >= set(acknowledged))
            assert "different secrets" not in " ".join(node.status(local=True).warnings)


@pytest.mark.long
def test_two_rolling_restarts_rotate_the_secret_under_writes(tmp_path: Path) -> None:
    with process_cluster(tmp_path, 3, secret=OLD) as cluster:
        publishers = []
        for step, secret in enumerate((BOTH, NEW)):
            for node in cluster.nodes:
                loads = [
                    (
                        other,
                        other.load(f"{other.name}-{step}-{node.name}", topics=["orders"], pause=0.005, in_flight=8, ids=True, timeout=60),
                    )
                    for other in cluster.others(node)
                ]
                node.stop()
                node.config["secret"] = secret
                node.config["seeds_csv"] = ",".join(other.config["mem_bind"] for other in cluster.others())
                node.start()
                cluster.wait_all_alive(TIMEOUT)
                for other, load in loads:
                    line = other.load_done(load, stop=True)
                    assert line["acked"] == line["number"] > 0, line
                    assert line["failed"].keys() <= {"Indeterminate"}, line  # in flight when the leader stopped, and then retried
                    publishers.append(load)
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), cluster.nodes, publishers)
        for node in cluster.nodes:
            assert "secret" not in " ".join(node.status(local=True)["warnings"])
            with pytest.raises(NoAnswer, match="has another secret"):
                target(node.mgmt_addr, OLD).get("/status")


@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="reads /proc")
def test_a_new_secret_reaches_the_node_s_process_and_shows_nowhere(directory: Path, services, monkeypatch, caplog) -> None:
    caplog.set_level("DEBUG", "coterie")
    monkeypatch.setenv("COTERIE_SECRET", OLD)
    with Cluster(Config(**ALONE, data_dir=directory, isolation="process", secret=OLD)) as old:
        old.publish("t", b"before", timeout=TIMEOUT)
        first = running_node(directory)
        seen = {name: Path(f"/proc/{first}/{name}").read_bytes() for name in ("cmdline", "environ")}
        http = target(old.ref.addresses()["http"], OLD)
        for path in ("/status", "/metrics", "/backup"):
            status, seen[path] = exchange(http, http.addrs[0], "GET", path)
            assert status == 200, path
        new = services(secret=NEW)
        assert new("cluster.publish('t', b'both', timeout=60).seq") == 2
        seen["repr"] = repr((old, old.config, old.ref, old.status(), http, http.tls.state)).encode()
    eventually(lambda: node_of(directory) not in (0, first))
    assert new("cluster.publish('t', b'after', timeout=60).seq") == 3
    addresses = new("cluster.ref.addresses()")
    assert (refusals(addresses, NEW), refusals(addresses, OLD).keys()) == ({}, {"http", "grpc"})
    new("cluster.stop()")
    seen |= {str(file): file.read_bytes() for file in directory.rglob("*") if file.is_file()} | {"log": caplog.text.encode()}
    assert b"before" in seen["/backup"] and b"uses this node" in seen["log"]
    keys = [key for secret in (OLD, NEW) for key in (bytes.fromhex(secret), gossip_key(secret), authority_number(secret).to_bytes(32))]
    forms = [b"PRIVATE KEY", *(form for key in keys for form in (key, key.hex().encode(), base64.b64encode(key), repr(key).encode()))]
    assert [place for place, content in seen.items() if any(form in content for form in forms)] == []
