"""The project uses SQLite, or PostgreSQL if the variable PGDATABASE is set. DATABASE_POOL=1 adds Django's pool."""

import os

SECRET_KEY = "only for this example"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
INSTALLED_APPS = ["coterie.django", "examples.subscriptions"]
ROOT_URLCONF = "examples.subscriptions.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
BILLING_CRON = os.environ.get("BILLING_CRON", "0 9 1 * *")
BILLING_PERIOD = os.environ.get("BILLING_PERIOD", "%Y-%m")  # for strftime. A customer pays once for each value

DATABASES: dict[str, dict[str, object]]
if "PGDATABASE" in os.environ:  # the driver reads PGHOST, PGUSER and the others itself
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
    if os.environ.get("DATABASE_POOL") == "1":
        DATABASES["default"]["OPTIONS"] = {"pool": True}
else:  # tests need a file too: in memory, SQLite fails instead of waiting for another thread
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "subscriptions.db", "TEST": {"NAME": "test-subscriptions.db"}}}
