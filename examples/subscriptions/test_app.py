"""Run these with `python -m pytest examples/subscriptions`. They need pytest-django."""

from pathlib import Path
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from django.db import OperationalError, transaction
from django.test import Client

from coterie.django import cluster
from coterie.testing import fire_timers, wait_for_actors

from . import bank
from .models import Invoice
from .tasks import Subscription

pytestmark = pytest.mark.django_db(transaction=True)  # actors have their own connections, and see only committed rows


@pytest.fixture(autouse=True)
def empty_bank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BANK_FILE", str(tmp_path / "bank.db"))


def test_a_customer_pays_each_month_until_she_cancels(client: Client) -> None:
    client.put("/subscriptions/ada?zone=Asia/Tokyo")
    fire_timers(cluster)
    billed_at = Invoice.objects.get().billed_at.astimezone(ZoneInfo("Asia/Tokyo"))
    assert (billed_at.day, billed_at.hour) == (1, 9)
    fire_timers(cluster)
    client.delete("/subscriptions/ada")
    assert fire_timers(cluster) == 0
    assert bank.charges() == [("ada", 900), ("ada", 900)]
    assert len(client.get("/subscriptions/ada").json()["invoices"]) == 2


def test_a_second_bill_for_the_same_month_charges_nothing(client: Client) -> None:
    client.put("/subscriptions/ada")
    for _ in range(2):
        cluster.actor_named("subscription", Subscription, key="ada").ask(Subscription.bill)
    assert bank.charges() == [("ada", 900)]
    assert Invoice.objects.count() == 1


def test_a_signup_that_fails_subscribes_nobody(client: Client) -> None:
    assert client.put("/subscriptions/bob?zone=Atlantis").status_code == 400
    with transaction.atomic():
        client.put("/subscriptions/ada")
        transaction.set_rollback(True)
    assert fire_timers(cluster) == 0


def test_an_outage_of_the_database_charges_nobody_twice(client: Client) -> None:
    client.put("/subscriptions/ada")
    with mock.patch.object(Invoice, "save", side_effect=OperationalError), pytest.raises(OperationalError):
        fire_timers(cluster)
    wait_for_actors(cluster)  # retries the bill
    assert bank.charges() == [("ada", 900)]
    assert Invoice.objects.count() == 1
