SECRET_KEY = "only for tests"
DEBUG = True
INSTALLED_APPS = ["django_celery_beat", "coterie.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "diary.sqlite3", "OPTIONS": {"timeout": 60}}}
MIGRATION_MODULES = {"django_celery_beat": None}  # creating the tables at once is faster

CELERY_BROKER_URL = "coterie:///diary"
CELERY_RESULT_BACKEND = "coterie:///diary"
CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
CELERY_COTERIE_BEAT = True
