"""Creates the database, with two daily reminders that are due. The second is not enabled."""

from datetime import timedelta

import django
from django.core.management import call_command
from django.utils import timezone

if __name__ == "__main__":
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)

    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    daily = IntervalSchedule.objects.create(every=1, period=IntervalSchedule.DAYS)
    for name in ("first", "second"):
        PeriodicTask.objects.create(name=name, task="remind", args=f'["{name}"]', interval=daily)
    PeriodicTask.objects.update(last_run_at=timezone.now() - timedelta(days=2))
    PeriodicTask.objects.filter(name="second").update(enabled=False)
