site_name: coterie
site_description: Durable actors that turn a Python service into a cluster. Nothing else to run.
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
  features: [navigation.tabs, navigation.sections, navigation.top, toc.follow, content.code.copy, search.suggest]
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
  - Start:
      - Installation: start/installation.md
      - Tutorial: start/tutorial.md
      - Django and Celery: start/django.md
      - Concepts: start/concepts.md
  - Guide:
      - Actors and messages:
          - Actors: guide/actors.md
          - Keys and timers: guide/keys.md
          - Rows: guide/rows.md
          - Asks and steps: guide/asks.md
          - Sleeps and signals: guide/waits.md
          - Changing your code: guide/changing-code.md
          - What happened to a key: guide/history.md
          - Agents: guide/agents.md
          - Actors in Django: guide/django-actors.md
          - The supervisor: guide/supervisor.md
          - Topics: guide/topics.md
          - Dead letters: guide/dead-letters.md
          - Broadcasts: guide/broadcasts.md
          - Replicated commands and reads: guide/replicated-commands.md
      - Background work:
          - Tasks: guide/tasks.md
          - Workers: guide/workers.md
          - Jobs: guide/jobs.md
          - Celery: guide/celery.md
          - Hooks and Sentry: guide/hooks.md
          - Tasks and your database: guide/database.md
      - Shared state:
          - Maps: guide/maps.md
          - Locks: guide/locks.md
          - Cache: guide/cache.md
          - Stores: guide/stores.md
      - Your service:
          - Testing: guide/testing.md
          - Clients: guide/clients.md
          - FastAPI: guide/fastapi.md
          - Flask, gunicorn and uWSGI: guide/wsgi.md
          - Flask-Caching, Flask-Limiter and slowapi: guide/flask-extensions.md
      - Recipes:
          - Rate limits: guide/rate-limits.md
          - Cache invalidation: guide/cache-invalidation.md
          - WebSocket fan-out: guide/websockets.md
          - A room with presence and history: guide/rooms.md
  - Operate:
      - One host: operate/one-host.md
      - Three hosts: operate/deployment.md
      - Sizing: operate/sizing.md
      - Runbooks: operate/runbooks.md
      - The archive: operate/archive.md
      - Backups in containers: operate/container-backups.md
      - Versions and upgrades: operate/upgrades.md
      - Troubleshooting: operate/troubleshooting.md
      - Status page: operate/status-page.md
      - Operating tasks: operate/operating-tasks.md
      - Autoscaling with KEDA: operate/autoscaling.md
  - Reference:
      - Interfaces:
          - API: reference/api.md
          - Configuration: reference/configuration.md
          - Command line: reference/cli.md
          - Management API: reference/management.md
          - Monitoring: reference/monitoring.md
          - Errors and warnings: reference/errors.md
          - Warning codes: reference/warnings.md
      - Promises and limits:
          - Guarantees: reference/guarantees.md
          - Limits: reference/limits.md
          - Outages: reference/outages.md
          - Differences from Redis: reference/redis.md
          - What coterie changes in your process: reference/in-your-process.md
          - Will my application run?: reference/applications.md
          - When you outgrow coterie: reference/outgrow.md
      - Features in detail:
          - Actors in detail: reference/actor-details.md
          - Keys and timers in detail: reference/key-details.md
          - Rows in detail: reference/rows.md
          - The history of calls: reference/history.md
          - Following rows and states: reference/following.md
          - Asks and steps in detail: reference/ask-details.md
          - Failed messages of actors: reference/failed-messages.md
          - Replays and paths: reference/replays.md
          - Sleeps and signals in detail: reference/waits.md
          - Rows in a database: reference/rows-in-a-database.md
          - The supervisor in detail: reference/supervisor-details.md
          - Topics in detail: reference/topic-details.md
          - Handlers: reference/handlers.md
          - Replicated commands in detail: reference/command-details.md
          - Values: reference/values.md
          - Tasks and workers in detail: reference/task-details.md
          - Jobs in detail: reference/job-details.md
          - Shared state in detail: reference/state-details.md
          - Clients in detail: reference/client-details.md
          - Testing in detail: reference/testing-details.md
      - Frameworks in detail:
          - Django in detail: reference/django-details.md
          - Web servers and Flask in detail: reference/web-details.md
          - "Celery: the broker": reference/celery-broker.md
          - "Celery: results and beat": reference/celery-results.md
          - From Celery to coterie's tasks: reference/celery-to-tasks.md
      - Hosts and clusters:
          - Several processes: reference/processes.md
          - Stopping: reference/stopping.md
          - Platforms: reference/platforms.md
          - TLS and gossip keys: reference/tls.md
          - Forming a cluster: reference/quorum.md
          - Storage: reference/storage.md
          - Backups and recovery: reference/recovery.md
          - Logs and traces: reference/logging.md
          - Upgrades from earlier versions: reference/earlier-upgrades.md
          - Migration from go-cluster: reference/migration.md
          - Three nodes by hand: reference/by-hand.md
          - راه‌اندازی دستی سه نود: reference/by-hand-fa.md
  - Internals:
      - Architecture: internals/architecture.md
      - Recipes for contributors: internals/recipes.md
      - Testing coterie: internals/testing.md
      - Formats: internals/formats.md
      - Benchmarks: internals/benchmarks.md
      - Known failures of similar systems: internals/known-failures.md
