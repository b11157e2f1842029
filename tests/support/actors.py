"""Fixtures for tests of actors: one node in a process of its own, and further hosts."""

import contextlib

import pytest

from coterie import Cluster, Config
from tests.support.waiting import TIMEOUT, eventually

ANY = "127.0.0.1:0"


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    addresses = {"raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY}
    rules = {"repl_retry": "20ms", "repl_attempts": 3, "request_timeout": TIMEOUT}
    return Config(node_id="n1", bootstrap=True, data_dir=tmp_path_factory.mktemp("n1"), **addresses, **rules)


@pytest.fixture(scope="module")
def cluster(config):
    with Cluster(config) as started:
        yield started


@pytest.fixture
def run(cluster, config):
    """Return a function that registers a class, as another process would."""
    with contextlib.ExitStack() as stack:

        def register(cls, name, **options):
            other = stack.enter_context(Cluster(config))
            other.register(cls, name=name, **options)
            return other

        yield register


def letters(cluster, actor):
    return eventually(lambda: cluster.dead_letters(topic=f"coterie.actor/{actor}").letters)


def wait_for_error(cluster, actor, text):
    """Wait until the last error of an actor has this text, and return that error."""

    def errors():
        return [each.last_error for each in cluster.status().actors or () if each.name == actor and text in each.last_error]

    return eventually(errors, f"an error of {actor!r} with {text!r}")[0]
