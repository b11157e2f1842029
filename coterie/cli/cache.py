"""The commands for the cache."""

from __future__ import annotations

import click

from coterie.cli.answers import print_answer
from coterie.cli.client import Target
from coterie.cli.cluster import refusal
from coterie.cli.flags import OUTPUT, examples, target_options
from coterie.cli.output import REFUSED, CommandError, Document, print_result
from coterie.cli.status_request import fetch_status


@click.group(
    "cache", invoke_without_command=True, epilog=examples("cache", "--addr 10.0.0.1:17946", "delete logins 10.1.2.3", "clear prices")
)
@target_options("3s")
@OUTPUT
@click.pass_context
def cache(context: click.Context, target: Target, output: str | None) -> None:
    """Show the caches of a cluster, and remove keys.

    Shows the memory in use, the leader's hits, misses and evictions, and the 100 largest caches. For broadcasts, it shows the
    listeners and drops of each node.
    """
    if context.invoked_subcommand is None:
        status = fetch_status(target.require_http("the cache is available"))
        if old := (status.get("Cache") or {}).get("OldNodes"):
            from coterie.mesh.cache.messages import too_old

            raise CommandError(too_old(old), REFUSED)
        if not status.get("Cache") or not status["LeaderID"] or status["AnsweredBy"] != status["LeaderID"]:
            raise CommandError("the leader has the cache, and no leader has answered; see `coterie status`", REFUSED)
        print_answer(status["Cache"] | {"Broadcasts": status.get("Broadcasts", [])}, "cache_view", output)


@cache.command("delete", epilog=examples("cache delete", "logins 10.1.2.3", "django :1:homepage"))
@click.argument("name")
@click.argument("key")
@target_options("15s")
@OUTPUT
def delete_key(target: Target, name: str, key: str, output: str | None) -> None:
    """Delete a key of a cache.

    Django puts its KEY_PREFIX and version before each key, by default ":1:". Exit code 1: the key was absent.
    """
    answer = _post(target, "delete", {"cache": name, "key": key})
    print_result(answer, f"{key}: deleted" if answer["deleted"] else "", output)
    if not answer["deleted"]:
        raise CommandError(f"the cache {name} has no key {key}", REFUSED)


@cache.command("clear", epilog=examples("cache clear", "prices"))
@click.argument("name")
@target_options("15s")
@OUTPUT
def clear_cache(target: Target, name: str, output: str | None) -> None:
    """Delete all keys of a cache."""
    print_result(_post(target, "clear", {"cache": name}), f"{name}: cleared", output)


def _post(target: Target, action: str, document: Document) -> Document:
    answer = target.require_http("the cache is available").post(f"cache-{action}", document)
    if "error" in answer:
        raise refusal(f"cache {action}", answer)
    return answer
