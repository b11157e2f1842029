"""With TLS, a certificate is valid only for the node that it names.

This applies to Raft and gRPC, and to servers and clients.
"""

from __future__ import annotations

import queue
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.actors.config import Config
from coterie.actors.errors import CoterieError
from coterie.actors.management.client import NodeClient
from coterie.actors.membership.actor import MembershipActor
from coterie.actors.membership.discovery import configured_discovery
from coterie.actors.quorum.topology import META_DIRECTORY, META_RAFT
from coterie.cli.client import Target, request
from coterie.cli.tls import Credentials, make_files
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import AppendRequest, Header, LogEntry, Request, Response, RpcError
from coterie.proto.raft_stream import ResponseDecoder
from coterie.transport.addresses import NodeAddress, parse_address
from coterie.transport.certificate_ids import node_uri
from coterie.transport.errors import TlsError
from coterie.transport.grpc_client import CallResult, ChannelPool
from coterie.transport.raft_client import RaftPeer
from coterie.transport.raft_server import RaftServer
from coterie.transport.stream import OutStream, dial
from coterie.transport.tls import Tls
from coterie.transport.tls_settings import TlsSettings
from coterie.transport.tls_stream import TlsReader, dial_tls
from tests.support.authority import Authority, Files
from tests.support.processes.nodes import Node, NodeFailed, ProcessCluster
from tests.support.waiting import eventually

TIMEOUT = 15.0


class SecuredCluster:
    """Three nodes with the certificates of `coterie tls init`."""

    def __init__(self, directory: Path) -> None:
        self.made: Credentials = make_files(directory / "certs", ["n1", "n2", "n3"], [])
        self.cluster = ProcessCluster(directory, 3)
        for node in self.cluster.nodes:
            cert, key = map(str, self.made.nodes[node.name])
            node.config |= {"tls_enable": True, "tls_ca": str(self.made.ca), "tls_cert": cert, "tls_key": key}

    def tls(self, name: str) -> Tls:
        """Return the TLS of a node, or of the operator for "client"."""
        cert, key = map(str, self.made.client if name == "client" else self.made.nodes[name])
        return Tls(TlsSettings(str(self.made.ca), cert, key), name, "client", watch=False)

    def raft(self, node: Node) -> dict[str, Any]:
        host, port = parse_address(node.mgmt_addr)
        document: dict[str, Any] = request(Target(((host, port),), TIMEOUT, False, self.tls("client")), (host, port), "GET", "/raft")
        return document

    def append(self, to: Node, certificate: str, sender: Node) -> Response | RpcError | None:
        """Send an entry as `sender` with another certificate.

        Return the response, or None if the node closes the connection.
        """
        raft = self.raft(to)
        last, term = raft["LastIndex"], raft["Term"]
        entry = LogEntry(last + 1, term, 0, b"forged")
        request = AppendRequest(Header(sender.name, sender.raft_addr), term, last, raft["LastTerm"], last + 1, (entry,))
        where = parse_address(to.raft_addr)
        with dial(where, TIMEOUT) as sock:
            out = OutStream(sock, "test")
            reader = TlsReader(sock, dial_tls(sock, self.tls(certificate), where.host), out)
            decoder = ResponseDecoder()
            decoder.expect(AppendRequest)
            sock.settimeout(TIMEOUT)
            out.send(encode_request(request))
            try:
                while data := reader.recv(4096):
                    if answers := decoder.feed(data):
                        return answers[0]
            except ConnectionError, TlsError:
                pass
            finally:
                out.close()
        return None


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    made = SecuredCluster(tmp_path_factory.mktemp("secured"))
    try:
        made.cluster.start()
        yield made
    finally:
        for node in made.cluster.nodes:
            node.kill()


def test_only_the_leaders_certificate_can_append_to_a_followers_log(secured: SecuredCluster) -> None:
    leader = secured.cluster.leader()
    follower, other = secured.cluster.others(leader)
    leader.ask("publish", topic="orders", data="1")
    secured.cluster.wait_settled()
    last = secured.raft(follower)["LastIndex"]
    assert secured.append(follower, "client", leader) is None
    assert secured.append(follower, other.name, leader) is None
    assert secured.raft(follower)["LastIndex"] == last
    dropped = follower.status(local=True)["dropped"]
    assert sum(count for reason, count in dropped.items() if "certificates of other nodes" in reason) == 2, dropped
    # with its own certificate, Raft answers instead of closing the connection
    assert secured.append(follower, other.name, other) is not None


def test_a_node_can_call_others_only_under_the_name_in_its_certificate(secured: SecuredCluster) -> None:
    node = secured.cluster.leader()
    host, port = parse_address(node.mgmt_addr)
    address = f"{host}:{port + 1}"

    def acks(certificate: str, name: str) -> str:
        """Return how a stream of acknowledgements under that name ends."""
        ended: queue.SimpleQueue[CoterieError | None] = queue.SimpleQueue()
        pool = ChannelPool("test", tls=secured.tls(certificate))
        try:
            stream = NodeClient(pool, name).open_acks(address, ended.put)
            stream.send([("orders", 1)], announce=True)
            stream._stream.finish()
            return str(ended.get(timeout=TIMEOUT))
        finally:
            pool.close()

    assert acks("n2", "n2") == "None"
    assert re.search("refuses the call: .*is valid for 'n2', not for 'n3'", acks("n2", "n3"))
    assert re.search("refuses the call: .*only for clients", acks("client", "n2"))
    pool = ChannelPool("test", tls=secured.tls("client"))
    try:
        with pytest.raises(CoterieError, match="refuses the call"):
            NodeClient(pool).read(address, "demo", b"", TIMEOUT).get(timeout=TIMEOUT)
        assert NodeClient(pool).status(address, TIMEOUT).get(timeout=TIMEOUT).leader_id == node.name
    finally:
        pool.close()


def test_a_node_accepts_another_only_with_that_nodes_certificate(secured: SecuredCluster) -> None:
    """n3 answers at the address that gossip reports for n2."""
    target = secured.cluster["n3"]
    cert, key = map(str, secured.made.nodes["n1"])
    tls = Tls(TlsSettings(str(secured.made.ca), cert, key, node_id="n1"), "n1", watch=False)
    host, port = parse_address(target.mgmt_addr)
    pool = ChannelPool("n1", tls=tls)
    try:

        def status(node_id: str) -> CallResult:
            answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
            pool.call(NodeAddress(f"{host}:{port + 1}", node_id), "/cluster.v1.Management/GetStatus", b"", 3.0, answers.put)
            return answers.get(timeout=TIMEOUT)

        assert status("n3").code == "OK"
        refused = status("n2")
        assert (refused.code, refused.sent) == ("UNAVAILABLE", False)
    finally:
        pool.close()
    for name, reaches in (("n3", True), ("n2", False)):
        link = RaftPeer(target.raft_addr, lambda *_: None, lambda: None, lambda: None, peer=name, tls=tls)
        try:
            eventually(
                lambda link=link: link.connected or "TLS: certificates of other nodes" in link.counters(),
                "the connection is accepted or refused",
                within=TIMEOUT,
            )  # type: ignore[misc]
            assert link.connected is reaches
        finally:
            link.close()


def test_an_impostor_cannot_take_over_the_membership_of_a_dead_voter(secured: SecuredCluster) -> None:
    """The impostor has n2's certificate and repeats n3's public token."""
    secured.cluster["n1"].ask("transfer", id="n1")
    leader, dead = secured.cluster["n1"], secured.cluster["n3"]

    def n3_status() -> dict[str, Any]:
        return next(member for member in leader.status(local=True)["members"] if member["id"] == "n3")

    eventually(lambda: leader.status(local=True)["role"] == "leader", "n1 leads", within=TIMEOUT)
    token = n3_status()["meta"][META_DIRECTORY]
    dead.kill()
    eventually(lambda: n3_status()["state"] == "failed", "n3 is dead", within=2 * TIMEOUT)
    asked: queue.SimpleQueue[Request] = queue.SimpleQueue()
    server = RaftServer("127.0.0.1:0", lambda handle, request: asked.put(request), tls=Tls(secured.tls("n2").settings, "n2", watch=False))
    where = f"127.0.0.1:{server.port}"
    seeds = configured_discovery(Config(node_id="n3", seeds_csv=str(leader.config["mem_bind"])))
    meta = {META_RAFT: where, META_DIRECTORY: token}
    gossip = MembershipActor.start("n3", "127.0.0.1:0", "", meta, seeds, lambda view, event: None)
    try:
        eventually(lambda: n3_status()["meta"].get(META_RAFT) == where, "gossip accepts the impostor", within=2 * TIMEOUT)
        eventually(lambda: refused_by_links(leader) or not asked.empty(), "the leader has connected to the impostor", within=2 * TIMEOUT)
        assert asked.empty()
    finally:
        gossip.stop()
        server.close()


def refused_by_links(node: Node) -> int:
    dropped: dict[str, int] = node.status(local=True)["dropped"]
    return sum(count for reason, count in dropped.items() if "links" in reason and "certificates of other nodes" in reason)


def test_nodes_whose_ids_are_no_dns_names_can_use_tls(tmp_path: Path) -> None:
    authority, names = Authority(), ("Knoten 1/ä", "10.0.0.7")
    seed = ""
    nodes: list[Node] = []
    for number, name in enumerate(names):
        pair = authority.issue(names=("localhost",), uris=(node_uri(name),))
        files = Files(tmp_path / f"tls{number}", authority.pem, pair)
        nodes.append(Node(tmp_path, f"n{number}", seed, bootstrap=not number, **files.config() | {"node_id": name}))
        seed = seed or str(nodes[0].config["mem_bind"])
    try:
        for node in nodes:
            node.start()
        eventually(lambda: nodes[0].status(local=True)["role"] == "leader", "the first leads", within=TIMEOUT)
        nodes[0].ask("join", id=names[1], raft_addr=nodes[1].raft_addr)
        assert nodes[1].ask("publish", topic="orders", data="1")["seq"] == 1
    finally:
        for node in nodes:
            node.kill()


def test_certificates_without_node_ids_need_tls_verify_ids_off_which_the_status_reports(tmp_path: Path) -> None:
    authority = Authority()
    cluster = ProcessCluster(tmp_path, 2, **Files(tmp_path / "tls", authority.pem, authority.issue(names=("127.0.0.1",))).config())
    try:
        with pytest.raises(NodeFailed, match=r"does not name this node.*tls_verify_ids=False"):
            cluster.nodes[0].start()
        cluster.nodes[0].kill()
        for node in cluster.nodes:
            node.config["tls_verify_ids"] = False
        cluster.start()
        assert cluster.nodes[1].ask("publish", topic="orders", data="1")["seq"] == 1
        assert any("tls_verify_ids is off" in text for text in cluster.nodes[0].status(local=True)["warnings"])
    finally:
        for node in cluster.nodes:
            node.kill()
