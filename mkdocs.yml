site_name: coterie
site_description: Turn a Python service into a cluster. Nothing else to run.
docs_dir: docs
site_dir: build/site
use_directory_urls: false
strict: true
theme:
  name: material
  font: false
  language: en
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/weather-sunny, name: Light}
  features: [navigation.sections, navigation.top, toc.follow, content.code.copy, search.suggest]
extra_css: [stylesheets/extra.css]
markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight: {line_spans: __span}
  - pymdownx.superfences
plugins:
  - search
validation:
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
nav:
  - Home: index.md
  - Start here:
      - Tutorial: start/tutorial.md
      - Concepts: start/concepts.md
      - Actors: guide/actors.md
      - Tasks: guide/tasks.md
      - Jobs: guide/jobs.md
      - Topics: guide/topics.md
      - Maps: guide/maps.md
      - Testing: guide/testing.md
      - Guarantees: reference/guarantees.md
      - Outages: reference/outages.md
      - Deployment: operate/deployment.md
      - Operations: operate/runbooks.md
  - Set up:
      - Django: reference/django-details.md
      - FastAPI: guide/fastapi.md
      - Flask, gunicorn and uWSGI: guide/wsgi.md
      - Flask-Caching, Flask-Limiter and slowapi: guide/flask-extensions.md
      - Several processes: reference/processes.md
      - Clients: guide/clients.md
  - More on tasks:
      - Workers: guide/workers.md
      - Hooks and Sentry: guide/hooks.md
      - Stopping: reference/stopping.md
      - Tasks and your database: guide/database.md
      - Autoscaling with KEDA: operate/autoscaling.md
  - Instead of Redis:
      - Will my application run?: reference/applications.md
      - From Celery: guide/celery.md
      - "Celery: the broker": reference/celery-broker.md
      - "Celery: results and beat": reference/celery-results.md
      - Cache: guide/cache.md
      - Broadcasts: guide/broadcasts.md
      - Locks: guide/locks.md
      - Stores: guide/stores.md
      - Rate limits: guide/rate-limits.md
      - Cache invalidation: guide/cache-invalidation.md
      - WebSocket fan-out: guide/websockets.md
  - Go deeper:
      - Actors in detail: reference/actor-details.md
      - The supervisor: guide/supervisor.md
      - Values: reference/values.md
      - Dead letters: guide/dead-letters.md
      - Handlers: reference/handlers.md
      - Replicated commands and reads: guide/replicated-commands.md
  - Operate:
      - Status page: operate/status-page.md
      - Operating tasks: operate/operating-tasks.md
      - Monitoring: reference/monitoring.md
      - Logs and traces: reference/logging.md
      - Troubleshooting: operate/troubleshooting.md
      - Versions and upgrades: operate/upgrades.md
      - TLS and gossip keys: reference/tls.md
      - Forming a cluster: reference/quorum.md
      - Three nodes by hand: reference/by-hand.md
      - راه‌اندازی دستی سه نود: reference/by-hand-fa.md
  - Choose:
      - When you outgrow coterie: reference/limits.md
      - Benchmarks: internals/benchmarks.md
      - Known failures: internals/known-failures.md
      - Migration from go-cluster: reference/migration.md
  - Reference:
      - API: reference/api.md
      - Configuration: reference/configuration.md
      - Command line: reference/cli.md
      - Management API: reference/management.md
      - Formats: internals/formats.md
      - Architecture: internals/architecture.md
      - What coterie changes in your process: reference/in-your-process.md
