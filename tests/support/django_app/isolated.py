"""Tests of a project, each of which must find an empty cluster."""

import unittest

from django.test import SimpleTestCase, TestCase

from coterie.django import cluster

from . import tasks

tasks.flags.put("from an import", True)


def check_fresh_and_change():
    assert (dict(tasks.view), tasks.flags.items(), cluster.config.data_dir, cluster.config.hosts) == ({}, [], "", "")
    assert cluster.publish("orders", "in a test").seq == 1
    with tasks.billing:
        tasks.flags.put("sale", False)
    assert tasks.view["sale"] is False
    assert tasks.native.using(id="once").enqueue("in a test").result(timeout=60) == "IN A TEST"
    assert not cluster.status().jobs


class WithDatabase(TestCase):
    def test_client(self):
        check_fresh_and_change()
        assert self.client.get("/flags/sale").json()["value"] is False


class WithoutDatabase(SimpleTestCase):
    def test_one(self):
        check_fresh_and_change()

    def test_two(self):
        check_fresh_and_change()


class Plain(unittest.TestCase):
    def test_plain(self):
        check_fresh_and_change()


def test_function():
    check_fresh_and_change()
