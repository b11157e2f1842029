"""The status page at `/`, in a headless browser, and `coterie ui`.

`make screenshots` runs the test with the browser, and stores its pictures in the documentation.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs
import msgspec
import pytest

from coterie import current_run
from coterie.actors.errors import CoterieError, RejectRecord
from coterie.actors.event_bus import EventStream
from coterie.actors.management.access import Access
from coterie.actors.management.status_page import status_page
from coterie.actors.messages import ActorStatus, JobRun, JobStatus, Status, Subscribe, TaskQueueStatus
from coterie.actors.messages.status import with_warnings
from coterie.cli.client import Target
from coterie.cli.ui import page_server
from coterie.proto.warning_kinds import JOB_FAILED, MORE_OF_WORK
from coterie.state.messages import StateRead, request
from coterie.state.tasks.commands import Enqueue, TaskRecord
from coterie.testing import LocalCluster
from coterie.transport.http_server import HttpServer
from coterie.transport.tokens import TokenFile, line_of
from tests.support.browser import CHROMIUM, Browser
from tests.support.management_world import STATUS, FakeCluster, node_app
from tests.support.waiting import PATIENT, eventually

STATES = ("healthy", "degraded", "no-quorum")
SIZES = {"desktop": (1200, 900, 1.5), "phone": (390, 844, 2)}
TOKEN = "the-token-of-the-operator"
HEALTHY = attrs.evolve(STATUS, may_fail=0, silent=())  # A node that reports voters also reports which of them are silent.


def get(port: int, path: str, token: str = "", body: str | None = None) -> tuple[int, dict[str, str], bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request("GET" if body is None else "POST", path, body, headers={"Authorization": f"Bearer {token}"} if token else {})
        answer = connection.getresponse()
        return answer.status, {name.lower(): value for name, value in answer.getheaders()}, answer.read()
    finally:
        connection.close()


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[HttpServer]:
    """A node that requires a token."""
    (tmp_path / "auth").write_text(line_of("read", TOKEN))
    cluster = FakeCluster()
    cluster.answers[Status] = HEALTHY
    cluster.answers[Subscribe] = lambda message: EventStream(message.capacity, lambda: None)
    server = HttpServer("127.0.0.1:0", node_app(cluster.service(), access=Access(TokenFile(str(tmp_path / "auth")))), "n1")
    yield server
    server.close()


@pytest.mark.smoke
def test_the_page_is_one_small_file_that_loads_nothing_else(guarded: HttpServer) -> None:
    status, headers, body = get(guarded.port, "/")
    text = body.decode()
    assert (status, headers["content-type"], len(body) < 135_000) == (200, "text/html; charset=utf-8", True)
    assert not re.search(r"<(script|link|img|iframe)[^>]+(src|href)=.(?!data:)|@import|url\(", text)
    assert set(re.findall(r"https?://[^\"\s]+", text)) == {"http://www.w3.org/2000/svg", "http://www.w3.org/1999/xhtml"}
    assert "default-src 'none'; script-src 'sha256-" in headers["content-security-policy"]
    assert get(guarded.port, "/status")[0] == 401


@pytest.fixture
def served(guarded: HttpServer) -> Iterator[int]:
    """The port of `coterie ui`, whose operator has the token of the node."""
    server = page_server(Target((("127.0.0.1", 1), ("127.0.0.1", guarded.port)), 5.0, grpc=False, token=TOKEN), 0, "for-the-page")
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server.server_port
    server.shutdown()
    server.server_close()


def test_clusterctl_ui_fetches_the_data_with_the_credentials_of_the_operator(guarded: HttpServer, served: int) -> None:
    assert get(served, "/")[2] == status_page()[0]
    assert [get(served, "/status", token)[0] for token in ("", TOKEN, "for-the-page")] == [401, 401, 200]
    assert json.loads(get(served, "/status", "for-the-page")[2])["LeaderID"] == "n1"
    assert get(served, "/events?follow=false", "for-the-page")[0] == 200
    assert get(served, "/locks", "for-the-page")[0] not in (403, 404)
    assert get(served, "/dead-letters", "for-the-page")[0] == 403, "this operator may only read"
    statuses = [
        get(served, path, token, body)[0]
        for path, token, body in (
            ("/retry-tasks", "", "{}"),
            ("/leave", "for-the-page", "{}"),
            ("/retry-tasks", "for-the-page", "["),
            ("/retry-tasks", "for-the-page", "{}"),
        )
    ]
    assert statuses == [401, 404, 400, 403], "actions need the token of the page, and the role operate of the operator"
    assert get(served, "/backup", "for-the-page")[0] == 404, "the page needs no other path"
    guarded.close()
    status, _, body = get(served, "/status", "for-the-page")
    assert (status, "cannot be reached" in json.loads(body)["error"]) == (502, True)


# -- in a browser ------------------------------------------------------------------------------------------------------------------

in_a_browser = pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium: apt-get install chromium fonts-inter")


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    browser = Browser(tmp_path / "profile")
    yield browser
    browser.close()


@pytest.mark.long
@in_a_browser
def test_the_page_asks_for_a_token(browser: Browser, guarded: HttpServer) -> None:
    browser.show(*SIZES["phone"][:2])
    browser.open(f"http://127.0.0.1:{guarded.port}/")
    browser.wait_for("This node asks for a token")
    assert browser.run("document.activeElement.id") == "token", "a keyboard can enter it at once"
    for token, headline in (("wrong", "This token is not valid"), (TOKEN, "The cluster is healthy")):
        browser.run(f"document.activeElement.value = {token!r}; document.querySelector('form').requestSubmit()")
        browser.wait_for(headline, "h1")
    guarded.close()
    browser.wait_for("does not answer", "h1")
    browser.wait_for("The data below is from")


@pytest.mark.long
@in_a_browser
def test_the_page_does_not_blame_the_node_for_an_error_of_its_script(browser: Browser, guarded: HttpServer) -> None:
    browser.open(f"http://127.0.0.1:{guarded.port}/#token={TOKEN}")
    browser.wait_for("The cluster is healthy", "h1")
    browser.run("void (JSON.parse = () => { throw new TypeError('planted') })")
    browser.wait_for("This page has failed", "h1")
    assert "TypeError: planted" in browser.text("#verdict")
    browser.run("void act({verb: 'retry', body: '{}'})")
    browser.wait_for("This page has failed: TypeError: planted", "#outcome")


@pytest.mark.long
@in_a_browser
def test_the_page_of_clusterctl_ui_needs_no_token_from_its_user(browser: Browser, served: int) -> None:
    browser.open(f"http://127.0.0.1:{served}/#token=for-the-page")
    browser.wait_for("The cluster is healthy", "h1")
    assert browser.run("location.href") == f"http://127.0.0.1:{served}/", "the history doesn't contain the token"


@pytest.mark.long
@in_a_browser
def test_the_page_begins_with_failed_jobs(browser: Browser, tmp_path: Path) -> None:
    cluster = FakeCluster()
    failed = JobRun(1.0, 1, "n1", 1.0, 2.0, "failed", "ConnectionError: refused")
    jobs = (JobStatus("invoices", "every 15s", 2, 30.0, None, "failed", (failed,)), JobStatus("report", "every 1h", 0, None, 1.0, "", ()))
    cluster.answers[Status] = attrs.evolve(HEALTHY, jobs=jobs)
    cluster.answers[Subscribe] = lambda message: EventStream(message.capacity, lambda: None)
    server = HttpServer("127.0.0.1:0", node_app(cluster.service()), "n1")
    try:
        browser.open(f"http://127.0.0.1:{server.port}/")
        browser.wait_for("The last run of invoices failed.", "#verdict")
        assert "No process runs report." in browser.text("#verdict")
        assert "ConnectionError: refused" in browser.text("#jobs")
    finally:
        server.close()


@pytest.mark.long
@in_a_browser
def test_the_page_begins_with_a_stuck_actor_and_a_phone_shows_its_error(browser: Browser) -> None:
    cluster = FakeCluster()
    error = "ValueError: the amount of this order is negative, so nobody can pay it"
    totals = {"keys": 1_200_000, "active_keys": 16, "stuck_keys": 2, "oldest_wait": 400.0, "timers": 1_100_000, "dead_letters": 1}
    totals |= {"waits_for": ("stock", "<b>"), "oldest_ask": 3.0, "asking_keys": 12}
    cart = ActorStatus("cart", "keys", "", "running", 3, "", 12_345, 1 << 28, error, 1.0, problems=("stuck_keys", "letters"), **totals)
    cluster.answers[Status] = attrs.evolve(HEALTHY, actors=(ActorStatus("billing", "class", "n1", "running", 1, "", 0, 21), cart))
    cluster.answers[Subscribe] = lambda message: EventStream(message.capacity, lambda: None)
    with contextlib.closing(HttpServer("127.0.0.1:0", node_app(cluster.service()), "n1")) as server:
        browser.call("Emulation.setDeviceMetricsOverride", width=390, height=800, deviceScaleFactor=1, mobile=True)
        browser.open(f"http://127.0.0.1:{server.port}/")
        browser.wait_for("The actor cart has 2 stuck keys and has 1 dead letter.", "#verdict")
        assert browser.run("[!!$('quorum').querySelector('.warn'), !!$('quorum').querySelector('.good')]") == [True, False]
        assert "1,200,000 keys, 16 active, 2 stuck, 1,100,000 timers, oldest wait 7" in browser.text("#actors")
        assert "12 keys wait for stock and <b>, oldest ask 3" in browser.text("#actors")
        assert error in browser.text("#actors")
        assert browser.run("[...$('actors').querySelectorAll('small')].every(line => line.scrollHeight <= line.clientHeight)")
        assert browser.run("document.documentElement.scrollWidth") == 390


@pytest.mark.long
@in_a_browser
def test_without_a_quorum_the_page_calls_nothing_running(browser: Browser, tmp_path: Path) -> None:
    cluster = FakeCluster()
    cart = ActorStatus("cart", "keys", "", "unknown", 1, "", 0, 21, keys=1, active_keys=0)
    queue = TaskQueueStatus("mail", running=1, workers=1)
    job = JobStatus("report", "always", 1, runs=(JobRun(1.0, 1, "n2", 1.0, None, "running"),))
    cluster.answers[Status] = attrs.evolve(HEALTHY, leader_id="", actors=(cart,), tasks=(queue,), jobs=(job,), stale_for=20.7)
    cluster.answers[Subscribe] = lambda message: EventStream(message.capacity, lambda: None)
    with contextlib.closing(HttpServer("127.0.0.1:0", node_app(cluster.service()), "n1")) as server:
        browser.open(f"http://127.0.0.1:{server.port}/")
        for part in ("#actors-part", "#tasks-part", "#jobs-part"):
            browser.wait_for("at least 20\xa0s old", part)
            assert "unknown" in browser.text(part)
            assert not re.search("running|process", browser.text(part))
        for width in (390, 1100):
            browser.show(width, 800)
            (tmp_path / f"stale-{width}.png").write_bytes(browser.picture("png"))
            assert browser.run("document.documentElement.scrollWidth") <= width


# Returns whether the 1 of "1 2" is drawn to the left of the 2, in each text of the jobs.
IN_ORDER = """(() => {
  const texts = document.createTreeWalker($("jobs"), NodeFilter.SHOW_TEXT), found = []
  for (let text; text = texts.nextNode();) {
    const at = text.data.indexOf("1 2"), range = new Range()
    const left = place => (range.setStart(text, place), range.setEnd(text, place + 1), range.getBoundingClientRect().left)
    if (at >= 0) found.push(left(at) < left(at + 2))
  }
  return found
})()"""


@pytest.mark.long
@in_a_browser
def test_the_text_of_users_does_not_reverse_its_neighbours(browser: Browser) -> None:
    cluster = FakeCluster()
    names = [f"job{text} 1 2" for text in ("\u202e", "\u2067", "\u200f", "\u061c", " שלום עולם", " می\u200cشود")]
    cluster.answers[Status] = attrs.evolve(HEALTHY, jobs=tuple(JobStatus(name, "every 1h", 1, None, 1.0, "", ()) for name in names))
    cluster.answers[Subscribe] = lambda message: EventStream(message.capacity, lambda: None)
    with contextlib.closing(HttpServer("127.0.0.1:0", node_app(cluster.service()), "n1")) as server:
        browser.open(f"http://127.0.0.1:{server.port}/")
        browser.wait_for(r"job\u202e 1 2", "#jobs")
        assert browser.run(IN_ORDER) == [True] * len(names)
        assert names[-1] in browser.text("#jobs")


@pytest.mark.long
@in_a_browser
def test_the_page_shows_stores(browser: Browser) -> None:
    with LocalCluster(1) as cluster:
        cluster.store("<i>exports</i>", bytes).put("key", bytes(1 << 20))
        browser.open(f"http://{cluster['n1'].ref.addresses()['http']}/")
        browser.wait_for("1.0 MiB of 1024.0 MiB", "#stores")
        assert "<i>exports</i>" in browser.text("#stores")


@pytest.mark.long
@in_a_browser
def test_the_page_shows_the_archive(browser: Browser, tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    with LocalCluster(1, directory=tmp_path / "nodes", archive=archive.as_uri()) as cluster:
        (archive / "20260101T000000Z-00000000-000000").mkdir()
        browser.open(f"http://{cluster['n1'].ref.addresses()['http']}/")
        browser.wait_for("which stay until you delete them: 20260101T000000Z-00000000-000000.", "#archive")
        archive.rename(tmp_path / "unmounted")
        cluster["n1"].publish("orders", b"1")
        browser.wait_for(f"behind: {archive.as_uri()}: there is no such directory", "#archive")


class Shop:
    """Fails on one record, but only on the node that was started first."""

    started = itertools.count()
    strict = False

    def __init__(self) -> None:
        self._fails = next(self.started) == 0

    def handle_sync(self, topic: str, data: bytes) -> None:
        if data == b"forty-two" and self._fails:
            raise ValueError("no order number: b'forty-two'")


def publish_orders(cluster: LocalCluster, stop: threading.Event) -> None:
    number = 0
    while not stop.wait(0.02 + 0.015 * (number // 40 % 3)):
        number += 1
        with contextlib.suppress(CoterieError, KeyError):
            cluster["n2"].publish("orders.shipped" if number % 3 == 0 else "orders.created", b"%d" % number, timeout=1)


@pytest.mark.long
@pytest.mark.timeout(400)
@in_a_browser
def test_the_page_shows_a_healthy_a_degraded_and_a_stopped_cluster(browser: Browser, tmp_path: Path) -> None:
    """Checks the texts, and takes the pictures for the documentation."""
    pictures = Path(os.environ.get("SCREENSHOTS") or tmp_path)
    expected = {
        "healthy": ("The cluster is healthy", "It survives the loss of one node.", " leads in term"),
        "degraded": ("n3 does not answer", "The cluster still accepts writes. One more failure stops all writes.", " leads in term"),
        "no-quorum": (
            "No quorum: writes are stopped",
            (
                "1 of 3 voters answers, and 2 are needed. Start n1 or n3. "
                'If their data is lost for good, use "coterie recover", as in the runbook "A lost quorum".'
            ),
        ),
    }
    stop = threading.Event()
    # The page asks every 2 s. Here it asks more often, to fill its charts.
    browser.call(
        "Page.addScriptToEvaluateOnNewDocument",
        source="const set = setTimeout; setTimeout = (run, ms) => set(run, ms / 20)",
    )
    browser.show(*SIZES["desktop"])
    with (
        LocalCluster(handler=Shop, directory=tmp_path / "data", repl_attempts=2, repl_retry="50ms", **PATIENT) as cluster,
        contextlib.ExitStack() as stack,
    ):
        cluster.job(every="10s", name="sync stock")(lambda: None)
        cluster.job(cron="0 3 * * *", name="nightly report")(lambda: None)
        stack.enter_context(cluster["n2"].lock("inventory import", ttl="1h"))
        publisher = threading.Thread(target=publish_orders, args=(cluster, stop))
        publisher.start()
        try:
            cluster.publish("orders.created", b"forty-two")
            browser.open(f"http://{cluster['n2'].ref.addresses()['http']}/")
            for state, lost in zip(STATES, ("", "n3", "n1"), strict=True):
                if lost:
                    cluster.kill(lost)
                for text in expected[state]:
                    browser.wait_for(text, "#verdict")
                if state == "healthy":
                    browser.wait_for("ValueError: no order number: b'forty-two'", "#letters")
                    eventually(lambda: browser.run("latest.Commits.length") == 90, "the charts are full", within=60)
                    assert "orders.created" in browser.text("#topics") and " ms" in browser.text("#latency")
                    browser.wait_for("succeeded", "#jobs")
                    assert "nightly report" in browser.text("#jobs") and "inventory import" in browser.text("#locks")
                else:
                    browser.wait_for(f"{lost} stopped answering", "#events")
                take_pictures(browser, pictures, state, expected[state][0])
        finally:
            stop.set()
            publisher.join()
    sizes = [path.stat().st_size for path in pictures.glob("status-page-*.webp")]
    assert (len(sizes), sum(sizes) < 1_000_000) == (len(STATES) * len(SIZES) * 2, True)


@pytest.mark.long
@pytest.mark.alone  # the page polls twenty times as often, to fill its charts
@in_a_browser
def test_the_page_shows_a_healthy_and_a_stuck_queue(browser: Browser, tmp_path: Path) -> None:
    """Checks the texts, and takes the pictures for the documentation."""
    pictures, stop = Path(os.environ.get("SCREENSHOTS") or tmp_path), threading.Event()
    browser.call("Page.addScriptToEvaluateOnNewDocument", source="const set = setTimeout; setTimeout = (run, ms) => set(run, ms / 20)")
    with LocalCluster(directory=tmp_path / "data", **PATIENT) as cluster:

        @cluster.task(concurrency=1)
        def send_receipt(order: int) -> None:
            if order < 0:
                raise RejectRecord("no such order")
            stop.wait(0.25)

        def enqueue_orders() -> None:
            while not stop.wait(1.5):
                for order in range(12):
                    send_receipt.enqueue(order)

        def enqueue_unknown(name: str, task_id: str) -> None:
            cluster["n1"].ref.ask(request(Enqueue(task_id, name, b"\x80", time=int((time.time() - 720) * 1000))))

        def take(state: str) -> None:
            eventually(lambda: browser.run("latest.Commits.length") == 90, "the charts are full", within=60)
            for device, theme in (("phone", "light"), ("desktop", "dark"), ("desktop", "light")):
                browser.show(*SIZES[device][:2], dark=theme == "dark", scale=SIZES[device][2])
                assert browser.run("document.documentElement.scrollWidth <= innerWidth"), f"the page is too wide for a {device}"
                into = pictures if device == "desktop" else tmp_path
                (into / f"tasks-{state}-{device}-{theme}.webp").write_bytes(browser.picture())

        cluster.task(name="remind_customer")(lambda: None).using(delay="24h").enqueue()
        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
            stack.callback(stop.set)
            pool.submit(enqueue_orders)
            browser.open(f"http://{cluster['n2'].ref.addresses()['http']}/")
            browser.wait_for("/s succeed", "#tasks")
            assert "3 workers, 1 delayed" in browser.text("#tasks") and browser.text("h1") == "The cluster is healthy"
            take("healthy")
            send_receipt.enqueue(-1)
            for count in range(1, 25):
                enqueue_unknown("resize_image", str(count))
                browser.wait_for(f" {count} waiting", "#warnings")
            browser.wait_for("1 task of send_receipt failed for good.", "#verdict")
            assert browser.text("h1") == "Tasks of resize_image are stuck"
            assert re.search(r"resize_image has waited for 1\d\smin: no process runs it\.", browser.text("#verdict"))
            take("stuck")
            enqueue_unknown("<img src=x>", "markup")
            browser.wait_for("<img src=x>", "#tasks")
            assert browser.run("document.images.length") == 0


@pytest.mark.long
@pytest.mark.timeout(400)
@in_a_browser
def test_an_operator_sees_and_changes_tasks_and_other_sites_do_not(browser: Browser, tmp_path: Path) -> None:
    """Checks the texts and the buttons, and takes the pictures for the documentation."""
    pictures, markup, broken = Path(os.environ.get("SCREENSHOTS") or tmp_path), '<img src=x onerror="alert(1)">', [True]
    browser.call(
        "Page.addScriptToEvaluateOnNewDocument", source="window.asked = []; confirm = text => asked.push(text) && !window.declines"
    )
    checkout = json.dumps(f"{Path(__file__).parents[3]}/")  # the pictures show tracebacks without it
    browser.call(
        "Page.addScriptToEvaluateOnNewDocument",
        source=f"const parse = JSON.parse; JSON.parse = (text, reviver) => parse(text.replaceAll({checkout}, ''), reviver)",
    )

    def click(label: str) -> None:
        button = f"[...document.querySelectorAll('button')].find(each => each.ariaLabel === {json.dumps(label)} && !each.disabled)"
        with browser.explaining():
            eventually(lambda: browser.run(f"(button => (button?.click(), Boolean(button)))({button})"), label, within=30)

    def charge(order: str) -> None:
        if broken:
            raise RejectRecord(f"the card of order {order} was declined")

    with LocalCluster(1, **PATIENT) as cluster:
        node = cluster["n1"]

        @node.task(queue="ocr", concurrency=1)
        def read_document(number: int) -> None:
            current_run().report(done=3, total=10, text=markup if number else "page 4")
            current_run().stopping.wait(300)

        def failed() -> int:
            return sum(queue.failed for queue in node.status().tasks)

        address = f"http://{node.ref.addresses()['http']}"
        browser.open(f"{address}/")
        browser.wait_for("n1 leads in term", "#events")
        assert "was lost" not in browser.text("#events")
        charges = node.task(name="charge")(charge)
        for order in ("41", "42"):
            charges.using(id=f"charge-{order}").enqueue(order)
        first = read_document.using(id="scan-7", priority=10).enqueue(0)
        browser.wait_for("3 of 10: page 4", "#running")
        browser.wait_for("the card of order 41 was declined", "#failed")
        click("Details: charge-42")
        browser.wait_for('order = "42"', "#failed")
        for device, theme in (("phone", "light"), ("desktop", "dark"), ("desktop", "light")):
            browser.show(*SIZES[device][:2], dark=theme == "dark", scale=SIZES[device][2])
            assert browser.run("document.documentElement.scrollWidth <= innerWidth"), f"the page is too wide for a {device}"
            ((pictures if device == "desktop" else tmp_path) / f"tasks-failed-{device}-{theme}.webp").write_bytes(browser.picture())

        browser.run("window.declines = true")
        click("Delete: charge-41")
        assert (browser.run("asked"), failed()) == (["Delete charge (charge-41) with its arguments?"], 2)
        browser.run("window.declines = false")
        click("Delete: charge-41")
        browser.wait_for("charge-41 is deleted.", "#outcome")
        assert failed() == 1

        read_document.using(id=markup).enqueue(1)
        click("Pause: read_document")
        browser.wait_for("paused", "#tasks")
        click("Cancel: scan-7")
        eventually(lambda: first.status() != "running")
        click("Resume: read_document")
        browser.wait_for(f"3 of 10: {markup}", "#running")
        click(f"Cancel: {markup}")
        for number in range(26):
            node.task(name=f"{markup}{number}")(charge).enqueue(markup)
        browser.wait_for("27 tasks of 27 functions have failed", "h1")
        browser.wait_for(f"order {markup} was declined", "#failed")
        assert (browser.run("document.querySelectorAll('#warnings li').length"), browser.run("document.images.length")) == (1, 0)
        (tmp_path / "many.webp").write_bytes(browser.picture())

        browser.open(f"{address.replace('127.0.0.1', 'localhost')}/healthz")  # another site
        browser.wait_for("ok")
        browser.run(
            f"fetch('{address}/delete-tasks', {{method: 'POST', mode: 'no-cors', body: '{{\"all\": true}}'}}).then(() => 0, () => 0)"
        )
        assert failed() == 27

        broken.clear()
        browser.open(f"{address}/")
        click("Retry: " + eventually(lambda: browser.text("#failed code")))
        browser.wait_for("26 tasks of 26 functions have failed", "h1")
        click("Retry all: all functions")
        browser.wait_for("The cluster is healthy", "h1")
        assert node.task_result("charge-42").status() == "succeeded"


@pytest.mark.long
@in_a_browser
def test_the_role_read_gets_no_errors_and_no_buttons(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "auth").write_text(line_of("read", TOKEN))
    cluster = FakeCluster()
    warnings = MORE_OF_WORK("many", stands_for=12), JOB_FAILED("other")
    cluster.answers[Status] = with_warnings(attrs.evolve(HEALTHY, tasks=(TaskQueueStatus("mail", failed=1),)), warnings)
    cluster.answers[Subscribe] = lambda message: EventStream(message.capacity, lambda: None)
    record = TaskRecord(1, "mail-1", "mail", b"", "failed", 1000, 1000, ended=2000, error="SECRET")
    cluster.answers[StateRead] = lambda read: msgspec.msgpack.encode(
        [record] if b"failed" in read.data else {} if read.op == "locks" else []
    )
    server = HttpServer("127.0.0.1:0", node_app(cluster.service(), access=Access(TokenFile(str(tmp_path / "auth")))), "n1")
    try:
        browser.open(f"http://127.0.0.1:{server.port}/#token={TOKEN}")
        browser.wait_for("Errors and actions need a token with the role operate.", "#failed")
        assert "mail-1" in browser.text("#failed") and "SECRET" not in browser.text()
        assert (browser.run("document.querySelectorAll('[data-verb]').length"), browser.text("h1")) == (
            0,
            "The cluster works, with 13 warnings",
        )
    finally:
        server.close()


@pytest.mark.long
@in_a_browser
def test_celery_has_queues_and_messages(browser: Browser) -> None:
    with LocalCluster(1) as cluster, cluster["n1"].consumer() as consumer:
        for name in ("celery:mail", "celery:scans"):
            cluster["n1"].queue(name).put(b"", label="shop.send")
        browser.open(f"http://{cluster['n1'].ref.addresses()['http']}/")
        browser.wait_for("Messages of two queues are stuck", "h1")
        assert browser.run("document.querySelector('#quorum i').className") == "warn"
        for name in ("celery:mail", "celery:scans"):
            consumer.add(name)
            message = consumer.get(30)
            browser.wait_for("unacknowledged for", "#running")
            assert not re.search("[Rr]unning|Failed", browser.text())
            assert re.search(r"Unacked\s*Rejected", browser.text("#tasks"))
            message.reject("unknown")
        browser.wait_for("2 messages of 2 queues have failed", "h1")
        browser.wait_for("shop.send", "#failed")
        assert (browser.text("#tasks").count("celery:mail"), browser.text("#tasks").count("1 worker")) == (1, 2)
        assert "function" not in browser.text().lower()


def take_pictures(browser: Browser, directory: Path, state: str, headline: str) -> None:
    for device, size in SIZES.items():
        for theme in ("light", "dark"):
            browser.show(*size[:2], dark=theme == "dark", scale=size[2])
            browser.wait_for(headline, "h1")
            assert browser.run("document.documentElement.scrollWidth <= innerWidth"), f"the page is too wide for a {device}"
            (directory / f"status-page-{state}-{device}-{theme}.webp").write_bytes(browser.picture(whole=device == "desktop"))
