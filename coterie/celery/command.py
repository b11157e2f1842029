"""The command `celery coterie`.

Celery loads it at the start of every command. So `celery inspect` and Flower know `coterie://`, although they don't set up Django.
"""

from __future__ import annotations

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
