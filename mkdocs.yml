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
      - Tutorial: tutorial.md
      - Concepts: concepts.md
      - Actors: actors.md
      - Tasks: tasks.md
      - Jobs: jobs.md
      - Topics: topics.md
      - Maps: maps.md
      - Testing: testing.md
      - Guarantees: guarantees.md
      - Outages: outages.md
      - Deployment: deployment.md
      - Operations: operations.md
  - Set up:
      - Django: setups/django.md
      - FastAPI: setups/fastapi.md
      - Flask, gunicorn and uWSGI: setups/wsgi.md
      - Flask-Caching, Flask-Limiter and slowapi: setups/flask-extensions.md
      - Several processes: processes.md
      - Clients: clients.md
  - More on tasks:
      - Workers: workers.md
      - Hooks and Sentry: hooks.md
      - Stopping: stopping.md
      - Tasks and your database: recipes/database.md
      - Autoscaling with KEDA: recipes/autoscaling.md
  - Instead of Redis:
      - Will my application run?: applications.md
      - From Celery: from-celery.md
      - "Celery: the broker": celery-broker.md
      - "Celery: results and beat": celery-results.md
      - Cache: cache.md
      - Broadcasts: broadcasts.md
      - Locks: locks.md
      - Stores: stores.md
      - Rate limits: recipes/rate-limits.md
      - Cache invalidation: recipes/cache-invalidation.md
      - WebSocket fan-out: recipes/websockets.md
  - Go deeper:
      - Actors in detail: actor-details.md
      - The supervisor: supervisor.md
      - Values: values.md
      - Dead letters: dead-letters.md
      - Handlers: handlers.md
      - Replicated commands and reads: replicated-commands.md
  - Operate:
      - Status page: status-page.md
      - Operating tasks: operating-tasks.md
      - Monitoring: monitoring.md
      - Logs and traces: logging.md
      - Troubleshooting: troubleshooting.md
      - Versions and upgrades: upgrades.md
      - TLS and gossip keys: tls.md
      - Forming a cluster: quorum.md
      - Three nodes by hand: by-hand.md
      - راه‌اندازی دستی سه نود: fa/by-hand.md
  - Choose:
      - When you outgrow coterie: outgrow.md
      - Benchmarks: benchmarks.md
      - Known failures: known-failures.md
      - Migration from go-cluster: migration.md
  - Reference:
      - API: api.md
      - Configuration: configuration.md
      - Command line: cli.md
      - Management API: management.md
      - Formats: formats.md
      - Architecture: architecture.md
      - What coterie changes in your process: in-your-process.md
