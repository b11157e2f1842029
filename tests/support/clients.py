"""Clients of a `LocalCluster`."""

from coterie import Cluster
from coterie.transport.addresses import parse_address
from coterie.transport.secret import new_secret

SECRET = new_secret()
WAIT = 60


def entry_of(node):
    return f"127.0.0.1:{parse_address(node.ref.addresses()['client']).port - 4}"


def client_of(nodes, kind=Cluster, **more):
    entries = {parse_address(entry).port: entry for entry in map(entry_of, nodes.nodes.values())}
    # The system chooses these ports, and `hosts` refuses two that are less than five apart.
    hosts = [entry for port, entry in entries.items() if not any(port < other < port + 5 for other in entries)]
    return kind(**{"hosts": hosts, "secret": SECRET, "request_timeout": WAIT} | more)
