"""Django Channels with coterie as its channel layer."""

import contextlib
import json
import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from coterie.transport.secret import new_secret
from tests.support.browser import CHROMIUM, Browser
from tests.support.ports import free_entry, free_port
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import printed_in, running
from tests.support.waiting import eventually
from tests.support.websocket import WebSocket

pytest.importorskip("channels")

PATIENCE = 180


def test_the_layer_follows_the_specification(tmp_path):
    try:
        with running(tmp_path, sys.executable, str(Path(__file__).with_name("channel_layer_checks.py"))) as checks:
            assert checks.wait(PATIENCE) == 0
    finally:
        if node := node_of(tmp_path / ".coterie"):
            os.kill(node, signal.SIGKILL)
    assert "all have passed" in printed_in(tmp_path)


def output_of_tests(tmp_path, source):
    (tmp_path / "test_first.py").write_text(source)
    (tmp_path / "settings.py").write_text(
        'INSTALLED_APPS = ["coterie.django"]\nCHANNEL_LAYERS = {"default": {"BACKEND": "coterie.django.ChannelLayer"}}'
    )
    with running(tmp_path, sys.executable, "-m", "django", "test", "--settings", "settings", "test_first") as tests:
        assert tests.wait(PATIENCE) == 0
    return printed_in(tmp_path)


FIRST_TEST = """
import sys, unittest
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.testing import WebsocketCommunicator

class Member(AsyncWebsocketConsumer):
    groups = ["room"]

class First(unittest.IsolatedAsyncioTestCase):
    async def test_connect(self):
        before = set(sys.modules)
        socket = WebsocketCommunicator(Member.as_asgi(), "/")
        await socket.connect(60)
        self.assertEqual({name for name in set(sys.modules) - before if name.startswith("coterie")}, set())
        await socket.disconnect(timeout=60)
"""


@pytest.mark.long
def test_the_first_test_of_a_project_has_no_node_to_import(tmp_path):
    """A communicator waits for 1 s, and the import takes longer."""
    assert "Ran 1 test" in output_of_tests(tmp_path, FIRST_TEST)


FROM_AN_ACTOR = """
import unittest
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from coterie import ClusterActor
from coterie.testing import LocalActor

class Room(ClusterActor[None]):
    def say(self) -> None:
        for _ in range(2):
            async_to_sync(get_channel_layer().group_send)("room", {"type": "said"})

class Speech(unittest.TestCase):
    def test_say(self):
        LocalActor(Room).ask(Room.say)
"""


def test_a_group_send_from_an_actor_warns_once(tmp_path):
    assert output_of_tests(tmp_path, FROM_AN_ACTOR).count("Room uses the channel layer, which acts at once") == 1


def listens(port):
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


def chat(directory, server, port, **variables):
    variables |= {"COTERIE_DATA": str(directory / "data"), "PYTHONPATH": str(Path(__file__).parents[3])}
    host = "--bind" if server == "daphne" else "--host"
    command = ("-m", server, host, "127.0.0.1", "--port", str(port), "tests.features.broadcasts.chat_app:application")
    return running(directory, sys.executable, *command, **variables)


@pytest.mark.long
@pytest.mark.parametrize(("server", "has_app"), [("daphne", True), ("uvicorn", True), ("uvicorn", False)])
def test_the_first_socket_of_the_first_replica_works(tmp_path, server, has_app):
    pytest.importorskip("websockets" if server == "uvicorn" else server)
    hosts, port = ",".join(free_entry() for _ in range(3)), free_port()
    with chat(tmp_path, server, port, COTERIE_HOSTS=hosts, COTERIE_SECRET=new_secret(), CHAT_WITHOUT_APP="" if has_app else "1"):
        eventually(lambda: listens(port), within=PATIENCE)
        assert (tmp_path / "data" / "node.sock").exists() == has_app  # so the handshake has no node to wait for
        with WebSocket(port, "/ws/lobby", PATIENCE) as user:
            user.send(json.dumps({"text": "first"}))
            assert json.loads(user.receive()) == {"text": "first"}


@pytest.mark.long
def test_daphne_does_not_start_with_an_invalid_setting(tmp_path):
    pytest.importorskip("daphne")
    with chat(tmp_path, "daphne", free_port(), COTERIE_REQUEST_TIMEOUT="soon") as server:
        assert server.wait(PATIENCE) == 1
    assert "ImproperlyConfigured: coterie:" in printed_in(tmp_path)


class Replica:
    """A server of the chat with its node, and a user whose browser is connected to it."""

    def __init__(self, stack, directory, variables):
        directory.mkdir()
        self.directory, self.port = directory, free_port()
        self.server = stack.enter_context(chat(directory, "daphne", self.port, **variables))
        self.browser = Browser(directory / "profile")
        stack.callback(self.browser.close)

    def join(self, replica):
        eventually(lambda: listens(replica.port), within=PATIENCE)
        self.browser.open(f"http://127.0.0.1:{replica.port}/lobby")
        self.browser.wait_for("open", "#state", PATIENCE)

    def say(self, text, *hearers):
        self.browser.run(f"text.value = {text!r}; say.click()")
        for hearer in hearers:
            hearer.browser.wait_for(text, "#lines", PATIENCE)

    def lines(self):
        return self.browser.text("#lines").split()

    def status(self):
        with Cluster(data_dir=self.directory / "data", worker=False) as guest:
            return guest.status(local=True)

    def kill(self):
        node = node_of(self.directory / "data")
        os.killpg(self.server.pid, signal.SIGKILL)
        os.kill(node, signal.SIGKILL)


@pytest.mark.long
@pytest.mark.skipif(not CHROMIUM, reason="needs Chromium")
def test_a_chat_on_three_replicas_goes_on_when_the_leader_is_killed(tmp_path):
    variables = {"COTERIE_HOSTS": ",".join(free_entry() for _ in range(3)), "COTERIE_SECRET": new_secret()}
    with contextlib.ExitStack() as stack:
        replicas = [Replica(stack, tmp_path / name, variables) for name in "abc"]
        for replica in replicas:
            replica.join(replica)
        eventually(lambda: all(replica.status().may_fail == 1 for replica in replicas), within=PATIENCE)
        for number, replica in enumerate(replicas):
            replica.say(f"hello-{number}", *replicas)
        doomed, one, other = sorted(replicas, key=lambda replica: replica.status().role != "leader")
        doomed.kill()
        one.say("during", one, other)
        other.say("the-election", one, other)
        doomed.browser.wait_for("closed", "#state", PATIENCE)
        doomed.join(one)
        doomed.say("back", *replicas)
        assert one.lines() == other.lines() == ["hello-0", "hello-1", "hello-2", "during", "the-election", "back"]
        assert doomed.lines() == ["back"]
