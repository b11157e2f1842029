from django.core.management.base import BaseCommand
from shop import tasks

from coterie.django import cluster


class Command(BaseCommand):
    """Creates work of each kind, and checks that this process would run none of it."""

    def handle(self, *args, **options):
        tasks.native.enqueue("native")
        tasks.label.enqueue("django")
        cluster.publish("orders", "record")
        tasks.flags.put("sale", True)
        status = cluster.status()
        queues = sorted((queue.name, queue.workers) for queue in status.tasks)
        self.stdout.write(f"sale={tasks.view['sale']} queues={queues} jobs={len(status.jobs)}")
