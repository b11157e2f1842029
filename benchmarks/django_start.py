"""Measures how much coterie adds to the start of a Django project.

    python -m benchmarks.django_start [ROUNDS]

A project from `startproject` runs with and without coterie in turns, each time in a new interpreter with cached bytecode.
The clock runs from before `import django` to the end of `django.setup()`, and on to the end of `check`. Each round gives one ratio.
"""

import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import django

TASKS = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
APP = "INSTALLED_APPS += ['coterie.django']\n"
BACKENDS = "INSTALLED_APPS += ['shop']\nCACHES = {{'default': {{'BACKEND': {!r}}}}}\nTASKS = {{'default': {{'BACKEND': {!r}}}}}\n"
SETTINGS = {
    "plain": "",
    "app": APP,
    "own_backends": BACKENDS.format("django.core.cache.backends.locmem.LocMemCache", f"{TASKS}.backends.immediate.ImmediateBackend"),
    "our_backends": APP + BACKENDS.format("coterie.django.Cache", "coterie.django.TaskBackend"),
}
PAIRS = {"the app": ("app", "plain"), "the app, the cache and a task": ("our_backends", "own_backends")}
PROGRAM = """
from time import perf_counter
start = perf_counter()
import django
django.setup()
ready = perf_counter()
from django.core.management import execute_from_command_line
execute_from_command_line(["manage.py", "check"])
print(ready - start, perf_counter() - start)
"""


def create_project(folder: Path) -> None:
    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", str(folder)], check=True)
    (folder / "shop").mkdir()
    (folder / "shop" / "__init__.py").touch()
    (folder / "shop" / "models.py").write_text(f"from {TASKS} import task\n\n@task\ndef send(): pass\n")
    for name, text in SETTINGS.items():
        (folder / f"{name}.py").write_text(f"from mysite.settings import *\n{text}")


def measure(folder: Path, settings: str) -> list[float]:
    """Return the seconds until the end of the setup, and of the checks."""
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": settings, "PYTHONDONTWRITEBYTECODE": ""}
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=folder, env=variables, text=True)
    return [float(word) for word in output.splitlines()[-1].split()]


def main(rounds: int = 9) -> None:
    times: dict[str, list[list[float]]] = {name: [] for name in SETTINGS}
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        create_project(folder)
        for name in SETTINGS:  # writes the bytecode
            measure(folder, name)
        for number in range(rounds):
            for name in reversed(SETTINGS) if number % 2 else SETTINGS:
                times[name].append(measure(folder, name))
    for title, (ours, other) in PAIRS.items():
        for column, step in enumerate(("django.setup()", "manage.py check")):
            with_us = [each[column] for each in times[ours]]
            without = [each[column] for each in times[other]]
            ratios = [first / second for first, second in zip(with_us, without, strict=True)]
            print(
                f"{step} with {title}: {statistics.median(with_us) * 1000:.0f} ms against {statistics.median(without) * 1000:.0f}, "
                f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
