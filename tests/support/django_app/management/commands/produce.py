from django.core.management.base import BaseCommand
from shop import tasks

from coterie.django import cluster


class Command(BaseCommand):
    """Creates work of each kind, which this process must not run."""

    def handle(self, *args, **options):
        native, other = tasks.native.enqueue("native"), tasks.label.enqueue("django")
        cluster.publish("orders", "record")
        tasks.flags.put("sale", True)
        other.refresh()
        self.stdout.write(f"sale={tasks.view['sale']} tasks={native.status()},{other.status}")
