"""Parses addresses, and determines the address that a node advertises.

An address is `host:port`, `:port` or `[ipv6]:port`.

`:9520` binds all IPv4 interfaces, and `[::]:9520` all interfaces of both families. If the port is 0, the system chooses a free port.
Gossip messages contain only IP addresses, so names are resolved before a node advertises them there.
"""

from __future__ import annotations

import ipaddress
import re
import socket
import struct
import sys
import urllib.parse
from typing import Final, NamedTuple

from coterie.transport.errors import AddressError

VALID: Final = "an address is host:port, :port for all interfaces, or [ipv6]:port, with a port from 0 to 65535"
LOOPBACK: Final = "127.0.0.1"

_NAME = re.compile(r"(?=.{1,253}\Z)[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?(\.[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?)*\.?\Z")
_SIOCGIFADDR: Final = 0xC0206921 if sys.platform == "darwin" else 0x8915
# An address reserved for documentation. Connecting a UDP socket to it sends nothing, but reveals the interface of the default route.
_ELSEWHERE: Final = ("203.0.113.1", 9)


class Address(NamedTuple):
    """A host and a port.

    The host is a name or an IP address without brackets. "" means all interfaces.
    """

    host: str
    port: int

    def __str__(self) -> str:
        return format_address(self.host, self.port)

    @property
    def everywhere(self) -> bool:
        """Whether this address binds all interfaces."""
        return self.host in ("", "0.0.0.0", "::")

    @property
    def dialable(self) -> bool:
        """Whether this address names one host and one port, as other nodes need it."""
        return bool(self.port) and not self.everywhere


class NodeAddress(str):
    """The `host:port` of a specific node.

    If TLS is on, a connection to this address accepts only the certificate of that node.
    """

    __slots__ = ("node_id",)

    node_id: str

    def __new__(cls, address: str, node_id: str) -> NodeAddress:
        made = super().__new__(cls, address)
        made.node_id = node_id
        return made


def node_at(address: str) -> str:
    """Return the id of the node that must answer at an address.

    Returns "" if any node may answer.
    """
    return address.node_id if isinstance(address, NodeAddress) else ""


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str) -> Address:
    """Parse an address. Raises AddressError, whose message explains the valid forms."""
    if "://" in text:
        raise AddressError(f"{text!r} is a URL: remove {text.partition('://')[0] + '://'!r} and any path; {VALID}")
    if len(re.findall(r":\d+(?:[\s,;]|$)", text.strip())) > 1:
        raise AddressError(f"{text!r} is a list: give one address here; {VALID}")
    host, colon, port_text = text.rpartition(":")
    if not colon:
        raise AddressError(f"{text!r} has no port: {VALID}")
    if not (port_text.isascii() and port_text.isdigit() and len(port_text) <= 5 and int(port_text) <= 65535):
        raise AddressError(f"{text!r} has the port {port_text!r}: {VALID}")
    return Address(_host(host, text), int(port_text))


def _host(host: str, text: str) -> str:
    if host.startswith("[") and host.endswith("]"):
        try:
            return str(ipaddress.IPv6Address(host[1:-1]))
        except ValueError as error:
            raise AddressError(f"{text!r}: {error}; {VALID}") from None
    if host.count(":") == 1:
        raise AddressError(f"{text!r} has two ports: {VALID}")
    if ":" in host:
        raise AddressError(f"{text!r}: an IPv6 address needs brackets; {VALID}")
    if host and not _NAME.match(host):
        raise AddressError(f"{text!r} has the host {host!r}, which is neither a name nor an IP address: {VALID}")
    if host.replace(".", "").isdigit():
        try:
            ipaddress.IPv4Address(host)
        except ValueError as error:
            raise AddressError(f"{text!r}: {error}; {VALID}") from None
    return host


def is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address or `localhost`.

    Does not resolve other names.
    """
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def leaves_machine(address: Address) -> bool:
    """Return whether other machines can reach a server that binds this address.

    May block, because it resolves names.

    Raises:
        AddressError: The name does not resolve at the moment. It may still resolve later, when the server binds the port.
    """
    if address.everywhere or is_loopback(address.host):
        return address.everywhere
    try:
        found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise _unresolved(address, error) from error
    return not all(is_loopback(plain_ip(str(info[4][0]))) for info in found)


def advertised(bind: Address, port: int, advertise: str = "") -> Address:
    """Return the address at which other nodes can reach a server.

    Args:
        bind: The configured address of the server.
        port: The port that the server has bound.
        advertise: The configured address for other nodes. If its port is 0, we use `port`. If it is "", we use the host in `bind`, or
            `local_ipv4()` if `bind` means all interfaces.

    Raises:
        AddressError: `advertise` is not the address of a single host.
    """
    if advertise:
        wanted = parse_address(advertise)
        if wanted.everywhere:
            raise AddressError(
                f"cannot advertise {advertise!r}: other nodes need a single host; leave it empty to choose one automatically"
            )
        return Address(wanted.host, wanted.port or port)
    return Address(local_ipv4() if bind.everywhere else bind.host, port)


def resolve(address: Address) -> tuple[str, int]:
    """Return the IP address and the port.

    Prefers IPv4. May block, because it resolves names. Raises AddressError.
    """
    try:
        found = socket.getaddrinfo(address.host or LOOPBACK, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise _unresolved(address, error) from error
    found.sort(key=lambda info: info[0] != socket.AF_INET)
    return plain_ip(str(found[0][4][0])), address.port


def _unresolved(address: Address, error: Exception) -> AddressError:
    return AddressError(f"{str(address)!r} does not resolve: {error}; check the name, or give the IP address")


def plain_ip(ip: str) -> str:
    """Convert `::ffff:a.b.c.d` to the IPv4 address `a.b.c.d`.

    IPv6 sockets show IPv4 peers in this form. Returns other addresses unchanged.
    """
    return ip[7:] if ip.startswith("::ffff:") and "." in ip else ip


def local_ipv4() -> str:
    """Return the IPv4 address of the interface with the default route.

    Without such a route, uses another interface, and as the last resort 127.0.0.1.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(_ELSEWHERE)
            ip = str(probe.getsockname()[0])
        except OSError:
            ip = ""
        if ip and not ip.startswith(("127.", "0.")):
            return ip
        for _, interface in _interfaces():
            ip = _interface_ipv4(probe, interface)
            if ip and not ip.startswith("127."):
                return ip
    return LOOPBACK


def _interfaces() -> list[tuple[int, str]]:
    try:
        return socket.if_nameindex()
    except OSError:  # some sandboxes have no netlink sockets
        return []


def _interface_ipv4(probe: socket.socket, interface: str) -> str:
    try:
        import fcntl  # only on POSIX

        answer = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", interface.encode()[:15]))
    except ImportError, OSError:
        return ""  # the interface has no IPv4 address
    return socket.inet_ntoa(answer[20:24])


def host_of(peer: str) -> str:
    """Return the host in a peer's address.

    The address is `host:port`, or gRPC's notation ("ipv4:10.0.0.1:9", "ipv6:%5B::1%5D:9").
    """
    text = urllib.parse.unquote(peer)
    host = text.removeprefix("ipv4:").removeprefix("ipv6:").rpartition(":")[0].strip("[]")
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    return str((address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None) or address)
