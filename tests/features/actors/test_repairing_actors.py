"""Operators undo a bad deploy and free a key, by command, route and Python."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coterie import AsyncCluster, Cluster, ClusterActor, Config, HandlerFailed, InvalidRequest, RejectRecord, RevisionConflict
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.ports import free_address
from tests.support.processes.commands import CLUSTERCTL, ROOT, clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci


class Account(ClusterActor[int]):
    def __init__(self, mended: threading.Event) -> None:
        super().__init__()
        self.mended = mended

    def add(self, cents: int) -> int:
        self.state += cents
        return self.state

    def deposit(self, cents: int) -> None:
        if not self.mended.is_set():
            raise RejectRecord("a bad deploy")
        self.add(cents)

    def withdraw(self, cents: int) -> None:
        self.deposit(-cents)

    def transfer(self, cents: int) -> None:
        if not self.mended.is_set():
            raise ConnectionError("a bad deploy")
        self.add(cents)

    def hang(self, cents: int) -> None:
        self.mended.wait(4 * TIMEOUT)
        self.add(cents)

    def bill(self, step: str = "charge") -> None:
        self.node.step(step, int, self.state)
        self.transfer(-self.state)

    def plan(self, after: float) -> None:
        self.timers.set("fee", Account.withdraw, args=[1], after=after)

    def on_receive(self, message: int) -> None:
        self.deposit(message)


class Bank:
    """One registration of `Account`, with its operator."""

    def __init__(self, node: Cluster, name: str, each: str | None = "key", **options: object) -> None:
        self.node = node
        self.name = name
        self.mended = threading.Event()
        self.operator = node.actor_operator(name)
        node.register(Account, name=name, each=each, args=(self.mended,), **options)

    def __getitem__(self, key: str | None):
        return self.node.actor_named(self.name, Account, key=key)

    def balance(self, key: str | None) -> int:
        return self[key].ask(Account.add, 0)

    def numbers(self, count: int) -> list[int]:
        """Wait for this many open letters that know their numbers."""

        def found() -> list[int]:
            return [each["letter"] for each in self.operator.letters(limit=count + 1)["letters"] if each["letter"]]

        eventually(lambda: len(found()) == count)
        return found()

    def run(self, *words: str, code: int = 0) -> str:
        done = clusterctl(*words, "--addr", self.node.ref.addresses()["http"])
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    def follow(self, runbook: str, message: str = "") -> Iterator[str]:
        """Run the commands of a runbook, one for each output that the caller takes."""
        section = (ROOT / "docs/operate/runbooks.md").read_text().split(f"## {runbook}\n")[1].split("\n## ")[0]
        for command in re.findall("`coterie (.*?)`", section):
            yield self.run(*command.replace("account", self.name).replace("ID", message).split(), "--output", "table")


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    directory = tmp_path_factory.mktemp("repairs")
    return Config(
        node_id="n1", bootstrap=True, data_dir=directory, request_timeout=TIMEOUT, repl_retry="1h", client_addr=free_address(), **addresses
    )


@pytest.fixture(scope="module")
def node(config: Config) -> Iterator[Cluster]:
    with Cluster(config) as cluster:
        yield cluster


def test_the_runbook_undoes_a_bad_deploy(node: Cluster) -> None:
    bank = Bank(node, "deployed")
    bank["ada"].tell(Account.deposit, 500)
    bank["bob"].tell(Account.transfer, 70)
    bank.numbers(1)
    eventually(lambda: bank.operator.show(key="bob")["retryAt"])
    steps = bank.follow("A bad deploy")
    assert next(steps) == "deployed: paused\n"
    bank["ada"].tell(Account.deposit, 3)
    assert "deposit(cents=500)" in next(steps)
    assert "bob" in next(steps)
    shown = bank.operator.show(key="ada")
    assert (shown["paused"], shown["waiting"], shown["running"]) == (True, 1, None)
    bank.mended.set()
    assert list(steps) == ["deployed: resumed\n", "deployed: 1 retried\n", "deployed: 1 requeued\n"]
    assert (bank.balance("ada"), bank.balance("bob")) == (503, 70)


def test_the_runbook_frees_a_key_that_hangs(node: Cluster) -> None:
    bank = Bank(node, "stuck")
    bank["ada"].tell(Account.add, 1)
    bank["ada"].tell(Account.hang, 20)
    bank["ada"].tell(Account.add, 300)
    try:
        eventually(lambda: bank.operator.show(key="ada")["running"] == "hang")
        message = bank.operator.show(key="ada")["messages"][0]["id"]
        steps = bank.follow("One key is stuck", message)
        next(steps)
        shown = next(steps)
        assert f"n1, process {os.getpid()}" in shown and "add(cents=300)" in shown and message in shown
        assert next(steps) == "stuck: 0 retried\n"
        assert next(steps) == "stuck: hang is set aside as a dead letter\n"
        assert bank.balance("ada") == 301
    finally:
        bank.mended.set()
    assert list(steps) == ["stuck: 1 requeued\n", "stuck: no dead letters to dismiss\n"]
    assert bank.balance("ada") == 321


def test_a_skipped_ask_of_a_named_actor_fails_its_caller(node: Cluster) -> None:
    bank = Bank(node, "asked", each=None)
    reply = bank[None].submit(Account.hang, 20)
    try:
        eventually(lambda: bank.operator.show()["running"] == "hang")
        assert bank.operator.skip() == {"skipped": "ask", "method": "hang"}
        with pytest.raises(HandlerFailed):
            reply.get()
    finally:
        bank.mended.set()
    assert bank.balance(None) == 0


def half_done(node: Cluster, name: str, key: str | None, step: str = "charge", **options: object) -> Bank:
    """Return a bank whose first message has failed after a step. Another one waits."""
    bank = Bank(node, name, each="key" if key else None, backoff=600, **options)
    bank[key].tell(Account.bill, step)
    bank[key].tell(Account.transfer, 50)
    eventually(lambda: bank.operator.show(key=key).get("finishedSteps"))
    return bank


def skip_at_terminal(bank: Bank, *words: str, reply: bytes = b"", meanwhile: Callable[[], object] = lambda: None) -> tuple[int, str]:
    """Run `skip` with a terminal as its input. Returns its exit code and its notes."""
    keyboard, terminal = pty.openpty()
    command = [CLUSTERCTL, "actors", "skip", bank.name, *words, "--addr", bank.node.ref.addresses()["http"]]
    with subprocess.Popen(command, stdin=terminal, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        said = b""
        try:
            while part := process.stderr.read1():
                said += part
                if b"[y/N]" in part:
                    meanwhile()
                    os.write(keyboard, reply + b"\n")
        finally:
            os.close(keyboard)
            os.close(terminal)
    return process.returncode, said.decode()


@pytest.mark.parametrize("key", ["ada", None])
def test_a_skip_names_the_finished_steps_and_takes_only_the_named_message(node: Cluster, key: str | None, caplog) -> None:
    bank = half_done(node, f"billed-{key}", key)
    first, second = (each["id"] for each in bank.operator.show(key=key)["messages"])
    with pytest.raises(InvalidRequest, match=f"the first message is {first}"):
        bank.operator.skip(key=key, message=second)
    with pytest.raises(InvalidRequest, match="give the id"):
        bank.operator.skip(key=key, message="")
    steps = {"finishedSteps": ["charge"], "unfinishedSteps": [], "unlistedSteps": 0}
    assert bank.operator.skip(key=key, message=first) == {"skipped": "letter", "method": "bill", **steps}
    eventually(lambda: "finishedSteps=['charge']" in caplog.text)
    with pytest.raises(InvalidRequest, match=f"the first message is {second}"):
        bank.operator.skip(key=key, message=first)
    assert bank.operator.skip(key=key) == {"skipped": "letter", "method": "transfer"}


def test_a_script_is_not_asked_and_gets_the_names_escaped(node: Cluster) -> None:
    bank = half_done(node, "scripted", "ada", step="pay\x1b[2J")
    said = bank.run("actors", "skip", bank.name, "--key", "ada", "--output", "table")
    assert "bill is set aside as a dead letter; finished steps: 'pay\\x1b[2J'" in said
    assert "the next step may have run too" in said


def test_a_terminal_is_asked_and_only_the_shown_message_is_skipped(node: Cluster) -> None:
    bank = half_done(node, "asking", "ada")
    code, said = skip_at_terminal(bank, "--key", "ada", reply=b"n")
    assert (code, "finished steps: 'charge'" in said, bank.operator.show(key="ada")["waiting"]) == (1, True, 2)
    code, said = skip_at_terminal(bank, "--key", "ada", reply=b"y", meanwhile=lambda: bank.operator.skip(key="ada"))
    assert (code, "has ended" in said, bank.operator.show(key="ada")["waiting"]) == (1, True, 1)
    assert skip_at_terminal(bank, "--key", "ada") == (0, "")
    bank["ada"].tell(Account.bill)
    eventually(lambda: bank.operator.show(key="ada").get("finishedSteps"))
    assert skip_at_terminal(bank, "--key", "ada", reply=b"y")[0] == 0
    assert [each["method"] for each in bank.operator.letters()["letters"]] == ["bill", "transfer", "bill"]


def test_an_actor_with_topics_refuses_an_id_but_names_the_steps(node: Cluster) -> None:
    bank = half_done(node, "subscribed", None, topics="invoices")
    with pytest.raises(InvalidRequest, match="has topics"):
        bank.operator.skip(message=bank.operator.show()["messages"][0]["id"])
    code, said = skip_at_terminal(bank)
    assert (code, "'charge'" in said, "--yes" in said) == (1, True, True)
    assert bank.operator.skip()["finishedSteps"] == ["charge"]
    assert [each["method"] for each in eventually(lambda: bank.operator.letters()["letters"])] == ["bill"]


def test_the_list_shows_each_call_and_its_fate(node: Cluster) -> None:
    bank = Bank(node, "fates")
    for method in (Account.deposit, Account.withdraw):
        bank["ada"].tell(method, 500)
    bank["ada"].tell(Account.plan, 0.01)
    deposit, _, fee = bank.numbers(3)
    bank["bob"].tell(Account.withdraw, 7)
    bank.numbers(4)
    bank["ada"].ask(Account.plan, 3600)
    bank.mended.set()
    said = bank.run("dead-letters", *(f"--requeue={each}" for each in (deposit, deposit, fee)), "--output", "table").splitlines()
    assert "published again" in said[0] and "requeued before" in said[1] and "its timer was since replaced" in said[2]
    assert bank.operator.dismiss(key="ada", method="withdraw")["count"] == 1
    assert [(each.key, each.method, each.arguments, each.fate) for each in node.dead_letters("fates").letters] == [
        ("bob", "withdraw", "cents=7", "open"),
        ("ada", "withdraw", "cents=1", "outdated"),
        ("ada", "withdraw", "cents=500", "dismissed"),
        ("ada", "deposit", "cents=500", "requeued"),
    ]
    assert bank.balance("ada") == 500
    assert bank.operator.delete(key="ada", erase=True)["deleted"]
    assert [each.key for each in node.dead_letters("fates").letters] == ["bob"]


def test_a_requeued_record_has_its_new_seq_also_in_a_repeat(node: Cluster) -> None:
    bank = Bank(node, "reader", each=None, topics="payments")
    bank.balance(None)
    node.publish("payments", 5)
    (number,) = bank.numbers(1)
    bank.mended.set()
    assert [node.requeue(number).seq for _ in range(2)] == [2, 2]
    eventually(lambda: bank.balance(None) == 5)


@pytest.mark.parametrize("key", ["ada", None])
def test_a_correction_drops_no_call(node: Cluster, key: str | None, tmp_path: Path) -> None:
    bank = Bank(node, f"corrected-{key}", each=key and "key")
    bank[key].ask(Account.add, 50_000)
    read = bank.operator.show(key=key)
    bank[key].ask(Account.add, 70)
    with pytest.raises(RevisionConflict):
        bank.operator.replace(read["state"] - 49_500, key=key, if_revision=read["revision"])
    flags = ["--key", key] if key else []
    state, *_, revision = bank.run("actors", "state", bank.name, "--show-revision", *flags).split()
    (tmp_path / "state").write_text(str(int(state) - 49_500))
    bank.run("actors", "replace", bank.name, str(tmp_path / "state"), "--if-revision", revision, *flags)
    assert bank.balance(key) == 570


def test_a_missing_or_empty_filter_is_refused_instead_of_meaning_all(node: Cluster) -> None:
    operator = Bank(node, "careful").operator
    for mistake in (operator.delete, operator.skip, lambda: operator.dismiss(key=""), lambda: operator.requeue(method="")):
        with pytest.raises(InvalidRequest):
            mistake()


def test_a_client_cancels_the_last_message_of_a_large_mailbox(node: Cluster, config: Config) -> None:
    bank = Bank(node, "large")
    bank["ada"].tell(Account.transfer, 1)
    for number in range(4):
        bank["ada"].using(message_id=str(number)).tell(Account.bill, "x" * 600_000)
    with Cluster(hosts=f"127.0.0.1:{int(config.client_addr.rpartition(':')[2]) - 4}", request_timeout=TIMEOUT) as client:
        assert client.actor_named("large", key="ada").cancel(message_id="3") == "removed"
        assert client.actor_operator("large").cancel(key="ada", message_id="2") == {"outcome": "removed"}
    for number in "01":
        bank["ada"].cancel(message_id=number)
    bank.operator.cancel(key="ada", message=bank.operator.show(key="ada")["messages"][0]["id"])
    assert bank.balance("ada") == 0


def test_a_client_with_coroutines_leaves_audit_lines_without_keys(node: Cluster, config: Config, caplog: pytest.LogCaptureFixture) -> None:
    async def repair() -> None:
        first_port = int(config.client_addr.rpartition(":")[2]) - 4
        async with AsyncCluster(hosts=f"127.0.0.1:{first_port}", request_timeout=TIMEOUT) as client:
            operator = client.actor_operator("remote")
            await client.requeue(first)
            assert (await operator.requeue(key="private"))["requeued"] == 1
            assert await client.actor_named("remote", Account, key="private").ask(Account.add, 0) == 3
            lines = [line async for line in operator.export_keys()]
            assert (await client.actor_operator("copy").import_keys(lines)).imported == 1

    def audit() -> list[str]:
        return [
            record.getMessage() for record in caplog.records if record.name == "coterie.n1.audit" and "the client at" in record.getMessage()
        ]

    bank = Bank(node, "remote")
    for cents in (1, 2):
        bank["private"].tell(Account.deposit, cents)
    first, _ = bank.numbers(2)
    bank.mended.set()
    asyncio.run(repair())
    eventually(lambda: [line.split()[0] for line in audit()] == ["requeue", "requeue-letters", "import-keys"])
    assert "private" not in str(audit())


def test_a_requeue_ends_although_its_letters_fail_again_and_one_request_dismisses_all(node: Cluster) -> None:
    bank = Bank(node, "many")
    for key in range(1100):
        bank[str(key)].tell(Account.deposit, 1)

    def all_have_failed(*_: int) -> None:
        eventually(lambda: bank.operator.letters(limit=1)["total"] == 1100)

    all_have_failed()
    assert bank.operator.requeue(progress=all_have_failed)["requeued"] == 1100
    assert bank.operator.letters()["total"] == 1100
    _, answer = fetch(f"http://{node.ref.addresses()['http']}/dismiss-letters", b'{"actor":"many"}')
    assert (json.loads(answer), bank.operator.letters()["total"]) == ({"dismissed": True}, 0)


def test_open_letters_outlast_their_copies_a_leader_and_the_quorum() -> None:
    with LocalCluster(3, request_timeout=TIMEOUT) as cluster:
        doomed = [cluster.leader]
        node, other = cluster.followers
        bank = Bank(node, "account")
        bank["bob"].tell(Account.deposit, 7)
        bank.numbers(1)
        for _ in range(299):
            bank["ada"].tell(Account.deposit, 1)
        bank.numbers(300)
        bank["ada"].tell(Account.deposit, 1)  # in a batch of its own, since retention keeps whole ones
        bank.numbers(301)
        cluster.leader.set_retention("dead-letters", records=1)
        bank.mended.set()
        eventually(lambda: next(each for each in node.status().topics if each.topic == "dead-letters").retained_from > 2)
        page = node.dead_letters(limit=300)
        assert [each.letter for each in page.letters + node.dead_letters(before=page.next).letters] == list(range(301, 0, -1))
        node.requeue(2)
        bank.operator.requeue(key="ada", progress=lambda *_: doomed and cluster.kill(doomed.pop()))
        assert bank.balance("ada") == 300
        cluster.kill(other)
        assert [each.key for each in node.dead_letters(limit=1000).letters if each.is_open] == ["bob"]


def test_a_restart_numbers_the_letters_that_a_crash_has_left_without(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.node.delivery.letter_numbers.DELAY", (3600, 3600))
    with LocalCluster(1, directory=tmp_path, request_timeout=TIMEOUT) as cluster:
        Bank(cluster["n1"], "account")["ada"].tell(Account.deposit, 1)
        eventually(lambda: cluster["n1"].dead_letters().letters)
        cluster.kill("n1")
        operator = cluster.restart("n1").actor_operator("account")
        eventually(lambda: operator.letters()["letters"][0]["letter"] == 1)
