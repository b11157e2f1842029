"""A Django site with Celery runs in the shipped units, under a real systemd."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.booted import Booted, download_wheels, missing_requirement
from tests.guides.page import blocks
from tests.support.processes.commands import ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.root, pytest.mark.timeout(600)]

UNITS = ("shop-web", "shop-worker", "shop-beat", "shop-node")
COTERIE = "runuser -u shop -- /srv/shop/.venv/bin/coterie"
PACKAGES = ("celery", "django", "gunicorn")
SLOW_START = "ExecStartPre=/bin/sleep 3"  # longer than a read of the cache normally waits
WAIT = 90.0  # seconds; cron needs up to 60

SETTINGS = """
DEBUG = False
ALLOWED_HOSTS = ["localhost"]
INSTALLED_APPS += ["coterie.django"]
CACHES = {"default": {"BACKEND": "coterie.django.Cache"}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"  # no database hides a lost cache
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = "coterie://"
CELERY_TASK_ACKS_LATE = True
CELERY_WORKER_CONCURRENCY = 2
CELERY_BEAT_SCHEDULE = {"tick": {"task": "mysite.celery.ship", "args": ["beat"], "schedule": 2}}
"""
CELERY = """
import os, time
from pathlib import Path
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")

@app.task
def ship(order):
    while order.startswith("slow") and Path("hold").exists():
        Path("held", order).touch()
        time.sleep(0.1)
    Path("shipped", order).touch()
"""
URLS = """
from django.contrib import auth
from django.http import HttpResponse
from django.urls import path
from mysite.celery import ship

def login(request):
    auth.login(request, auth.get_user_model().objects.create_user("ada"))
    return HttpResponse()

def order(request, name):
    user = str(request.user)  # first, because sending waits for a node that restarts
    ship.apply_async([name], countdown=15 if name.startswith("late") else None)
    return HttpResponse(user)

urlpatterns = [path("login", login), path("order/<name>", order)]
"""
CRON = """
* * * * * shop /srv/shop/.venv/bin/python /srv/shop/manage.py shell -c "from mysite.celery import ship; ship.delay('cron')" 2>&1 | systemd-cat
"""


class Site:
    """The site as its operator and one customer use it."""

    def __init__(self, machine: Booted) -> None:
        self.run = machine.run
        self.accepted: set[str] = set()

    def install(self) -> None:
        """Create the project, with the settings and commands of the page."""
        page = blocks(ROOT / "docs/operate/one-host.md")
        (settings,) = [block.text for block in page if '"DATA_DIR"' in block.text]
        (setup,) = [block for block in page if "enable --now shop-node" in block.text]
        self.run("useradd --system --create-home shop && mkdir -p /srv/shop/shipped /srv/shop/held")
        self.run(f"python3 -m venv /srv/shop/.venv && /srv/shop/.venv/bin/pip install --quiet . {' '.join(PACKAGES)}", 300)
        self.run("cd /srv/shop && .venv/bin/django-admin startproject mysite .")
        for name, text in {"settings": SETTINGS + settings, "celery": CELERY, "urls": URLS}.items():
            self.run(f"printf %s {shlex.quote(text)} >> /srv/shop/mysite/{name}.py")
        self.run("cd /srv/shop && .venv/bin/python manage.py migrate && chown -R shop: .")
        for command, _ in setup.commands:
            self.run(command, WAIT)
        self.run(f"printf %s {shlex.quote(CRON)} > /etc/cron.d/shop && systemctl start cron")

    def lose_disk(self) -> None:
        """Lose the node's directory, and follow the page's runbook."""
        (runbook,) = [block for block in blocks(ROOT / "docs/operate/one-host.md") if "coterie restore" in block.text]
        self.run("systemctl stop cron 'shop-*' && rm -r /var/lib/shop && systemctl start --no-block shop-node", WAIT)
        eventually(lambda: "coterie restore" in self.show("shop-node", "StatusText"), "the node names the command", within=WAIT)
        for command, _ in runbook.commands:
            self.run(command, WAIT)
        self.run(f"systemctl start {' '.join(UNITS)}", WAIT)

    def get(self, path: str) -> str:
        eventually(lambda: self.run("ss -Hltn sport = 8000"), "gunicorn listens", within=WAIT)
        return self.run(f"curl -fsS --cookie /run/cookies --cookie-jar /run/cookies localhost:8000/{path}")

    def order(self, *names: str) -> None:
        for name in names:
            assert self.get(f"order/{name}") == "ada", "the customer is still logged in"
            self.accepted.add(name)

    def wait_for(self, folder: str, *names: str) -> None:
        eventually(lambda: set(names) <= set(self.run(f"ls /srv/shop/{folder}").split()), f"{names} are {folder}", within=WAIT)

    def show(self, unit: str, name: str) -> str:
        return self.run(f"systemctl show --property={name} --value {unit}").strip()

    def processes(self) -> dict[str, str]:
        return {unit: self.show(unit, "MainPID") for unit in UNITS}

    def disturb(self, unit: str, command: str, label: str) -> None:
        """Run a command of systemctl while tasks run, wait and are delayed."""
        before = self.processes()
        self.run("touch /srv/shop/hold")
        self.order(f"slow-{label}-1", f"slow-{label}-2")
        self.wait_for("held", f"slow-{label}-1", f"slow-{label}-2")
        self.order(f"late-{label}", *(f"waiting-{label}-{number}" for number in range(12)))  # more than the worker prefetches
        self.run(f"systemctl --no-block {command} {unit}")
        self.run("rm /srv/shop/hold")

        def is_back() -> bool:
            if unit != "shop-web":  # one miss of the cache would delete the customer's cookie
                self.order(f"during-{label}-{len(self.accepted)}")
            return self.show(unit, "MainPID") not in ("0", before[unit]) and self.show(unit, "ActiveState") == "active"

        eventually(is_back, f"{unit} runs again", within=WAIT)
        self.order(f"after-{label}")
        self.run("rm -f /srv/shop/shipped/beat")
        self.wait_for("shipped", "beat", f"after-{label}", f"slow-{label}-1", f"slow-{label}-2")
        after = self.processes()
        assert [each for each in UNITS if after[each] != before[each]] == [unit]
        assert f"pid={after['shop-node']}," in self.run("ss -Hlxp | grep node.sock"), "the node stays in its own unit"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if reason := missing_requirement():
        pytest.skip(reason)
    (tmp_path / "machine").mkdir()
    with Booted(tmp_path / "machine", download_wheels(tmp_path, *PACKAGES)) as machine:
        yield Site(machine)
        print(machine.run("journalctl --no-pager"))


def test_restarts_and_a_killed_worker_log_nobody_out_and_lose_no_task(site: Site) -> None:
    site.install()
    site.get("login")
    for unit in UNITS:
        site.disturb(unit, "restart", unit)
    site.run(f"sed -i '/^ExecStart=/i {SLOW_START}' /etc/systemd/system/shop-node.service && systemctl daemon-reload")
    site.run("systemctl stop shop-node && systemctl start --no-block shop-node")
    site.order("without-node")
    site.disturb("shop-worker", "kill --signal=KILL", "kill")
    site.run(f"systemctl restart {' '.join(UNITS)}", WAIT)
    site.order("after-all")
    site.wait_for("shipped", "cron", *site.accepted)
    site.run(f"{COTERIE} map put --data /var/lib/shop/coterie flags sale true")
    site.lose_disk()
    assert site.run(f"{COTERIE} map get --data /var/lib/shop/coterie flags sale --output table").strip() == "true"
    assert site.run("find /srv/shop /home/shop -name .coterie") == "", "nothing has started a node for development"
    assert site.run("journalctl --no-pager --unit='shop-*'").count("Failed with result") == 1, "only the kill has ended a unit by force"
