"""An actor that runs a test's script, and the accounts that it may ask."""

import inspect
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from coterie import AsyncClusterActor, ClusterActor
from tests.support.actors import letters, wait_for_error
from tests.support.waiting import TIMEOUT, eventually

KEYS = pytest.mark.parametrize("key", [None, "k"], ids=["named", "key"])


@dataclass
class Facts:
    payment: UUID = field(default_factory=uuid4)
    results: list[str] = field(default_factory=list)


class Plain(ClusterActor[Facts]):
    def __init__(self, script):
        super().__init__()
        self.script = script

    def play(self) -> str:
        self.state.results.append(str(self.script(self)))
        return self.state.results[-1]

    def on_receive(self, message: int) -> None:
        self.play()


class Awaiting(AsyncClusterActor[Facts]):
    def __init__(self, script):
        super().__init__()
        self.script = script

    async def play(self) -> str:
        self.state.results.append(str(await self.script(self)))
        return self.state.results[-1]


@dataclass
class Money:
    cents: int


class Account(ClusterActor[int]):
    def __init__(self, before=lambda actor: None):
        super().__init__()
        self.before = before

    def add(self, cents: int, memo: str = "") -> int:
        self.before(self)
        self.state += cents
        return self.state

    def on_receive(self, message: Money) -> int:
        return self.add(message.cents)


class Scene:
    """An actor that runs a script, and the accounts that it may ask."""

    def __init__(self, cluster, run, name):
        self.cluster = cluster
        self.run = run
        self.name = name

    def start(self, script, key="k", **options):
        self.cls = Awaiting if inspect.iscoroutinefunction(script) else Plain
        self.address = self.cluster.actor_named(self.name, self.cls, key=key)
        return self.run(self.cls, self.name, args=(script,), each=key and "key", **options)

    def tell(self):
        self.address.tell(self.cls.play)

    def ask(self):
        return self.address.using(timeout=TIMEOUT).ask(self.cls.play)

    def results(self):
        return eventually(lambda: self.address.state().results)

    def open_bank(self, *before):
        self.run(Account, f"bank of {self.name}", each="key", args=before)

    def account(self, actor, key):
        return actor.node.actor_named(f"bank of {self.name}", Account, key=key)

    def books(self, keys):
        return [self.cluster.actor_named(f"bank of {self.name}", Account, key=key).state() for key in keys]

    def requeue(self):
        self.cluster.requeue(letters(self.cluster, self.name)[0].letter)

    def wait_for_error(self, text):
        """Wait until the status shows a failure with this text, and return the failure."""
        return wait_for_error(self.cluster, self.name, text)


@pytest.fixture
def scene(cluster, run, request):
    return Scene(cluster, run, request.node.name.replace("[", "-").rstrip("]"))


def failing(*errors):
    """Return a function that raises these errors in turn, and then succeeds."""

    def service():
        service.calls += 1
        if service.calls <= len(errors):
            raise errors[service.calls - 1]
        return "done"

    service.calls = 0
    return service
