"""An operator undoes a bad deploy in the browser, through `coterie ui`."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import ClusterActor
from coterie.testing import LocalCluster
from coterie.transport.tokens import line_of, new_token
from tests.support.browser import CHROMIUM, Browser
from tests.support.waiting import TIMEOUT, eventually

SECRET = new_token()
HOSTILE = '<img src=x onerror=alert(1)>\u202e\n"&' + "w" * 80


@contextlib.contextmanager
def ui(address: str, token: str, folder: Path) -> Iterator[str]:
    (folder / "token").touch(0o600)
    (folder / "token").write_text(token)
    command = [sys.executable, "-m", "coterie", "ui", "--addr", address, "--token-file", str(folder / "token")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | {"COTERIE_SECRET": SECRET}) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_an_operator_retries_and_requeues_and_a_reader_sees_no_key(tmp_path):
    mended = threading.Event()

    class Account(ClusterActor[int]):
        def deposit(self, amount: int, note: str) -> None:
            if not mended.is_set():
                raise ValueError(f"no rate for {self.key}")
            self.state += amount

    tokens = {role: new_token() for role in ("read", "operate")}
    (tmp_path / "auth").write_text("\n".join(line_of(*each) for each in tokens.items()))
    keys = [f"private {HOSTILE}", *(f"private {number}" for number in range(3))]
    amount = 2**53 + 1  # JavaScript would round it
    with (
        LocalCluster(1, secret=SECRET, auth_file=tmp_path / "auth", repl_attempts=1, request_timeout=TIMEOUT) as cluster,
        contextlib.closing(Browser(tmp_path)) as browser,
    ):
        node = cluster["n1"]
        address = node.ref.addresses()["http"]
        node.register(Account, name="ledger", each="key", backoff=600)
        node.register(Account, name="wallet", each="key", strict=False)
        accounts = [node.actor_named(name, Account, key=key) for name in ("ledger", "wallet") for key in keys]
        for account in accounts:
            account.tell(Account.deposit, amount, "<i>private</i>")

        with ui(address, tokens["read"], tmp_path) as url:
            browser.open(url)
            for part in ("#stuck", "#open"):
                browser.wait_for("role operate", part)
            for view in ("running", "history", "keys", "letters"):
                browser.run("location.hash = 'methods'")
                browser.wait_for("4 errors", "#content")
                browser.run(f"location.hash = {view!r}")
                browser.wait_for("role operate, because", "#progress")
        assert "private" not in browser.run("document.body.innerHTML")
        assert browser.run("document.querySelectorAll('[data-verb]').length") == 0

        with ui(address, tokens["operate"], tmp_path) as url:
            browser.open(url)
            for part in ("#stuck", "#open"):
                browser.wait_for("<img src=x onerror=alert(1)>\\u202e\\n", part)
            browser.wait_for("errors/s", "#actors")
            assert browser.run("document.querySelectorAll('#data img, #data i').length") == 0
            for width in (1200, 390):
                browser.show(width, 900)
                (tmp_path / f"{width}.png").write_bytes(browser.picture("png"))
                assert browser.run("document.documentElement.scrollWidth") <= width
            assert str(amount) in browser.text("#open")
            for name in ("ledger", "wallet"):  # so many that the page needs several requests
                for number in range(600):
                    node.actor_named(name, Account, key=number).tell(Account.deposit, 1, "")
            for part in ("#stuck", "#open"):
                browser.wait_for("And 594 more", part)
            eventually(lambda: re.search(r"[1-9]0* calls/s, [\d.]*[1-9]0* errors/s", browser.text("#actors")), "the rates rise")
            mended.set()
            browser.run("void (window.confirm = () => true)")
            steps = {
                "stuck": "1 key retried.",
                "stuck-all": "603 keys retried.",
                "open": "1 letter requeued.",
                "open-all": "603 letters requeued.",
            }
            for part, outcome in steps.items():
                browser.run(f"document.querySelector('#{part} button').click()")
                browser.wait_for(outcome, "#outcome")
            eventually(lambda: not any(each.waiting or each.problems for each in node.status().actors), "all have run")
            assert [account.state() for account in accounts] == [amount] * 8
