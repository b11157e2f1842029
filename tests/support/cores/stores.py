"""Read a store of the shared state."""

import msgpack

from coterie.proto.packing import pack
from coterie.state.messages import StateRead

KILO = bytes(1000 - 128 - 2)  # takes 1,000 bytes under a key of two characters


def ask(node, after, wait=0.0, every=False):
    return node.ask(StateRead("stored", pack(("s", after, wait, every))))


def values(answer):
    return [(key, value) for key, value, _ in msgpack.unpackb(answer.get(timeout=0))[0]]


def present(node, *keys):
    return [key for key, _ in values(ask(node, dict.fromkeys(keys, 0)))]


def parts(node, key="g"):
    page = msgpack.unpackb(node.ask(StateRead("parts", pack(("s", key, 0)))).get(timeout=0))
    return page and dict(page[0])
