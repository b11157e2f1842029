"""A test that spawns a server, as the live server of Channels is on macOS."""

import multiprocessing

import django
from django.test import SimpleTestCase


def serve(answers):
    django.setup()
    from coterie.django import cluster

    cluster.work()
    answers.put((cluster.config.data_dir, cluster.config.hosts, cluster.status().jobs))


class Spawned(SimpleTestCase):
    def test_it_has_a_cluster_in_memory_without_jobs(self):
        context = multiprocessing.get_context("spawn")
        answers = context.Queue()
        server = context.Process(target=serve, args=(answers,))
        server.start()
        self.addCleanup(server.join)
        self.addCleanup(server.kill)
        assert answers.get(timeout=100) == ("", "", ())
