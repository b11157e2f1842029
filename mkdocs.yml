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
  - Start:
      - Tutorial: tutorial.md
      - Three nodes by hand: by-hand.md
      - راه‌اندازی دستی سه نود: fa/by-hand.md
      - Concepts: concepts.md
      - Guarantees: guarantees.md
      - Versions and upgrades: upgrades.md
      - When you outgrow coterie: outgrow.md
      - Migration from go-cluster: migration.md
  - Set up:
      - Several processes: processes.md
      - Clients: clients.md
      - FastAPI: setups/fastapi.md
      - gunicorn: setups/gunicorn.md
      - Flask: setups/flask.md
      - Django: setups/django.md
      - Celery: setups/celery.md
  - Develop:
      - Tasks: tasks.md
      - Workers: workers.md
      - From Celery: from-celery.md
      - Jobs: jobs.md
      - Stopping: stopping.md
      - Typed topics: topics.md
      - Maps: maps.md
      - Values: values.md
      - Locks: locks.md
      - Actors and messages: actors.md
      - Events: events.md
      - Replicated commands: replicated-commands.md
      - Reads: reads.md
      - Dead letters: dead-letters.md
      - Testing: testing.md
  - Recipes:
      - Jobs instead of APScheduler: recipes/scheduler.md
      - Schedules that admins edit: recipes/editable-schedules.md
      - A follow-up after many tasks: recipes/follow-up.md
      - Autoscaling with KEDA: recipes/autoscaling.md
      - Feature flags: recipes/feature-flags.md
      - Cache invalidation: recipes/cache-invalidation.md
      - WebSocket fan-out: recipes/websockets.md
      - Why not rate limits: recipes/rate-limits.md
  - Operate:
      - Deployment: deployment.md
      - Runbooks for replicas: runbooks.md
      - The quorum: quorum.md
      - Discovery: discovery.md
      - TLS and gossip keys: tls.md
      - Status page: status-page.md
      - Operating tasks: operating-tasks.md
      - Management: management.md
      - Operations: operations.md
      - Monitoring: monitoring.md
      - Hooks and Sentry: hooks.md
      - Tracing: tracing.md
      - Logging: logging.md
      - Troubleshooting: troubleshooting.md
  - Reference:
      - Configuration: configuration.md
      - Command line: cli.md
      - API: api.md
      - Formats: formats.md
  - Inside:
      - Architecture: architecture.md
      - Benchmarks: benchmarks.md
      - Known failures: known-failures.md
