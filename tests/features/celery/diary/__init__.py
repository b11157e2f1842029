"""A Django project whose Celery has no Redis, and whose schedule is in django-celery-beat."""

import os
from pathlib import Path

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.features.celery.diary.settings")
app = Celery("diary")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="remind")
def remind(text):
    with Path("reminders").open("a") as reminders:
        print(text, file=reminders)
