"""The larger examples: their own tests, and the chat's page in a browser."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import httpx
import pytest

from benchmarks.hosts import kill_node
from coterie import Cluster
from coterie.transport.secret import new_secret
from tests.support.browser import CHROMIUM, Browser
from tests.support.event_source import EventSource
from tests.support.ports import free_entry, free_port
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

TIMEOUT = 120.0
MARKUP = "<img src=x onerror=document.title=1> <b>Is this bold?</b> &amp;"
# Each text that the unfinished answer has had.
RECORD_DRAFTS = """
window.drafts = [];
new MutationObserver(() => drafts.push(document.querySelector("#draft .answer")?.textContent ?? ""))
  .observe(document.querySelector("#draft"), {childList: true});
"""


@pytest.mark.parametrize("names", ["shop chat fleet saga", "subscriptions"])  # the last one has settings of its own for pytest
def test_the_tests_beside_the_programs_pass(names: str) -> None:
    folders = [f"examples/{name}" for name in names.split()]
    program = Program(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *folders)
    try:
        assert program.process.wait(TIMEOUT) == 0, program.text
    finally:
        program.kill()


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Program]]:
    """Starts programs that share one node."""
    monkeypatch.setenv("COTERIE_HOSTS", free_entry())
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path / "data"))
    programs: list[Program] = []

    def start(*command: str) -> Program:
        programs.append(Program("env", *command))
        return programs[-1]

    yield start
    for program in programs:
        program.kill()
    if node := node_of(tmp_path / "data"):
        os.kill(node, signal.SIGKILL)


def send(browser: Browser, question: str) -> None:
    eventually(lambda: browser.run("document.querySelector('input').value === ''"), "the last question is sent")
    browser.run("document.querySelector('input').focus()")
    browser.call("Input.insertText", text=question)
    browser.run("document.querySelector('#send').click()")


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_the_page_of_the_chat_drops_the_unfinished_answer_after_a_takeover(start: Callable[..., Program], tmp_path: Path) -> None:
    port = free_port()
    web = start("COTERIE_WORKER=false", sys.executable, "-m", "uvicorn", "examples.chat.app:app", "--port", str(port))
    # With its long pauses, the first worker is far from the end of its answer when it dies.
    first = start("CHAT_PAUSE=1", CLUSTERCTL, "worker", "examples.chat.app:cluster")
    question = MARKUP + " and so on" * 30
    web.wait_line("Uvicorn running on", TIMEOUT)
    with contextlib.closing(Browser(tmp_path / "profile")) as browser, Cluster.from_env(worker=False) as cluster:
        browser.show(720, 640)
        browser.open(f"http://127.0.0.1:{port}/?key=ada")
        eventually(lambda: browser.run("document.querySelector('#status')?.textContent === ''"), "the page is connected", TIMEOUT)
        browser.run(RECORD_DRAFTS)
        with cluster.listen("chat.ada") as drafts:
            send(browser, question)
            stale = drafts.get(timeout=TIMEOUT)
        browser.wait_for(f"Process {first.process.pid} has", "#draft .answer", TIMEOUT)
        assert browser.text("#history") == ""

        first.kill()
        second = start("CHAT_PAUSE=0.05", CLUSTERCTL, "worker", "examples.chat.app:cluster")
        browser.wait_for(f"Process {second.process.pid} has", within=TIMEOUT)
        stale["exchange"]["answer"] = "late words of the old instance"
        cluster.broadcast("chat.ada", stale)
        browser.wait_for(f"Process {second.process.pid} has", "#history .answer", TIMEOUT)

        (stored,) = httpx.get(f"http://127.0.0.1:{port}/chats/ada", trust_env=False, timeout=TIMEOUT).json()
        assert re.fullmatch(rf"Process {second.process.pid} has read “{re.escape(question)}”\. [\w ]+\.", stored["answer"])
        assert (browser.text("#history .question"), browser.text("#history .answer")) == (question, stored["answer"])
        assert browser.text("#draft") == ""
        shown = browser.run("drafts")
        takeover = 1 + max(index for index, text in enumerate(shown) if text.startswith(f"Process {first.process.pid}"))
        assert shown[takeover] == "", "the unfinished answer is dropped before the first new word"
        assert all(stored["answer"].startswith(text) for text in shown[takeover:]), json.dumps(shown)
        assert browser.run("[document.title, document.querySelectorAll('img, b').length]") == ["Chat", 0]

        send(browser, "And a second question?")
        browser.wait_for("has read “And a second question?”", "#history", TIMEOUT)

        send(browser, "a " * 999)
        browser.wait_for("has read", "#draft .answer", TIMEOUT)
        assert browser.run("document.querySelector('#stop').checkVisibility()")
        browser.run("document.querySelector('#stop').click()")
        browser.wait_for("Stopped.", "#history", TIMEOUT)

        send(browser, "Pay 5 to Bob")
        browser.wait_for("Pay 5 € to Bob?", "#proposal", TIMEOUT)
        (tmp_path / "chat.png").write_bytes(browser.picture("png"))
        browser.run("document.querySelector('#approve').click()")
        browser.wait_for("Approved. Paid 5 € to Bob.", "#history", TIMEOUT)
        assert browser.run("[...document.querySelectorAll('button')].filter(b => b.checkVisibility()).map(b => b.id)") == ["send"]
    assert "Traceback" not in web.text + second.text


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_the_page_of_the_chat_shows_unfinished_work_after_a_reload(start: Callable[..., Program], tmp_path: Path) -> None:
    port = free_port()
    web = start("COTERIE_WORKER=false", sys.executable, "-m", "uvicorn", "examples.chat.app:app", "--port", str(port))
    web.wait_line("Uvicorn running on", TIMEOUT)
    with contextlib.closing(Browser(tmp_path / "profile")) as browser:

        def reload() -> None:
            browser.open("about:blank")
            browser.open(f"http://127.0.0.1:{port}/?key=ada")
            eventually(lambda: browser.run("document.querySelector('#status')?.textContent === ''"), "the page is connected", TIMEOUT)

        def buttons() -> object:
            return browser.run("[...document.querySelectorAll('button')].filter(b => b.checkVisibility()).map(b => b.id)")

        reload()
        send(browser, "Pay 5 to Bob")
        browser.wait_for("Pay 5 to Bob", "#draft", TIMEOUT)
        reload()
        browser.wait_for("Pay 5 to Bob", "#draft", TIMEOUT)
        assert buttons() == ["send", "stop"]

        worker = start("CHAT_PAUSE=0", CLUSTERCTL, "worker", "examples.chat.app:cluster")
        eventually(lambda: buttons() == ["approve", "decline", "send"], "the page offers the proposal", TIMEOUT)
        worker.process.terminate()
        worker.process.wait(TIMEOUT)
        browser.run("document.querySelector('#approve').click()")
        browser.wait_for("Approved.", "#draft", TIMEOUT)
        reload()
        browser.wait_for("Approved.", "#draft", TIMEOUT)
        browser.wait_for("Pay 5 to Bob", "#history", TIMEOUT)
        assert buttons() == ["send", "stop"]

        start("CHAT_PAUSE=0", CLUSTERCTL, "worker", "examples.chat.app:cluster")
        browser.wait_for("Approved. Paid 5 € to Bob.", "#history", TIMEOUT)
        assert buttons() == ["send"]


@pytest.mark.long
def test_a_browser_resumes_by_last_event_id_after_its_host_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ports = {host: free_port() for host in "abc"}
    monkeypatch.setenv("COTERIE_HOSTS", ",".join(free_entry() for _ in ports))
    monkeypatch.setenv("COTERIE_SECRET", new_secret())
    monkeypatch.setenv("CHAT_PAUSE", "0")
    questions = [f"Question {number}" for number in range(6)]
    browser = EventSource("/chats/ada/events")
    shown = []

    def ask(question: str) -> None:
        request = {"json": {"question": question}, "headers": {"Idempotency-Key": question}, "trust_env": False, "timeout": TIMEOUT}
        eventually(lambda: httpx.post(f"http://127.0.0.1:{ports['c']}/chats/ada", **request).is_success, "a quorum has it", TIMEOUT)

    def follow(host: str) -> Iterator[str]:
        while servers[host].process.poll() is None:  # the server ends each stream after a while
            yield from (exchange["question"] for _, exchange in browser.read(ports[host], TIMEOUT))

    with contextlib.ExitStack() as stack:
        servers = {}
        for host, port in ports.items():
            command = sys.executable, "-m", "uvicorn", "examples.chat.app:app", "--port", str(port)
            servers[host] = Program("env", f"COTERIE_ID={host}", f"COTERIE_DATA={tmp_path / host}", *command)
            stack.callback(kill_node, tmp_path / host)
            stack.callback(servers[host].kill)
        for host, server in servers.items():
            server.wait_line("Uvicorn running on", TIMEOUT)
            subprocess.run([CLUSTERCTL, "probe", "ready", "--wait", "60s", "--data", tmp_path / host], check=True)
        stream = follow("a")
        for question in questions[:2]:
            ask(question)
            shown.append(next(stream))

        ask(questions[2])
        servers["a"].process.send_signal(signal.SIGSTOP)  # or it would start its node again
        kill_node(tmp_path / "a")
        servers["a"].kill()
        shown += stream
        for question in questions[3:]:
            ask(question)
        shown += islice(follow("b"), len(questions) - len(shown))
        assert shown == questions

        browser = EventSource("/chats/ada/events", last_id="nonsense")
        assert list(browser.read(ports["b"], TIMEOUT)) == [("reset", None)]
        assert list(islice(follow("b"), len(questions))) == questions
