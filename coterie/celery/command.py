"""The command `celery coterie`.

Celery loads it at the start of every command. So `celery inspect` and Flower know `coterie://`, although they don't set up Django.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import click


@click.group()
def coterie() -> None:
    """Commands for applications that use coterie."""


@coterie.command()
@click.argument("source")
@click.argument("destination")
@click.option("--queues", "-Q", default="", help="Names with commas between them. Default: the queues in the application's settings.")
@click.pass_obj
def move(context: Any, source: str, destination: str, queues: str) -> None:
    """Move the waiting and delayed messages to another broker.

    SOURCE and DESTINATION are URLs, such as redis://localhost and coterie://. Stop the workers of SOURCE first.
    A message is removed only when DESTINATION has it, so you can run this again after a failure.
    """
    from coterie.celery import moving  # only now, because every command of Celery imports this module

    app = context.app
    names = [name.strip() for name in queues.split(",") if name.strip()] or moving.queues_of(app)
    with moving.connection(app, source) as old, moving.connection(app, destination) as new:
        if moving.are_same(old, new):
            raise click.UsageError("SOURCE and DESTINATION are the same broker; nothing was moved")
        for name in names:
            click.echo(f"{name}: {moving.move(old, new, name)} moved")
        if held := moving.held(old, names):
            raise click.ClickException(
                f"workers of SOURCE still hold {held} messages; stop them gracefully, and run this again. "
                "If one was killed on Redis, a worker must run until its visibility_timeout has passed"
            )


@coterie.command()
@click.option("--forget-idle", metavar="DURATION", help="Give up the chords in which no task has ended for this time, such as 7d.")
@click.pass_obj
def chords(context: Any, forget_idle: str | None) -> None:
    """List the open chords, up to the 1,000 that are idle longest.

    A chord stays open for good if a task of its header never ends, for example after `celery purge`.
    The callback of a forgotten chord never runs.
    """
    from coterie.actors.runtime.durations import seconds
    from coterie.celery.chords import Chord, open_chords
    from coterie.celery.storage import Storage

    backend = context.app.backend
    if not isinstance(backend, Storage):
        raise click.UsageError("the result backend of this application is not coterie://; name the application with -A")
    if forget_idle is None:
        for name, each in open_chords(backend).items():
            counts = f"{each.parts} parts, {each.missing} missing, {each.size:,} bytes"
            click.echo(f"{name!r}: {counts}, idle since {each.changed:%Y-%m-%d %H:%M} UTC")
        return
    try:
        limit = seconds(forget_idle)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--forget-idle") from None
    now = datetime.now(UTC)
    while idle := [name for name, each in open_chords(backend).items() if (now - each.changed).total_seconds() >= limit]:
        for name in idle:
            Chord(backend, name).forget()
            click.echo(f"{name!r}: forgotten")
