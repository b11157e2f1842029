"""`coterie tls export`: certificate files for programs that can't use the secret."""

from __future__ import annotations

import contextlib
import datetime
import os
import tempfile
from pathlib import Path
from typing import Final

import click

from coterie.cli.choice import one_secret
from coterie.cli.flags import PATH, SECRET, examples, flag, typed_flags
from coterie.cli.output import CommandError

MARK: Final = b"# Written by `coterie tls export`, which may replace this file.\n"


@click.command("export", epilog=examples("tls export", "/etc/prometheus/shop", "certs --role admin --days 1"))
@click.argument("directory", type=PATH)
@SECRET
@flag(
    "days", "Days until the certificate expires.", variable=False, type=click.IntRange(1, 3650), default=365, show_default=True, metavar="N"
)
@flag(
    "role",
    "What its holder may do. If the nodes have an auth_file, the holder's token decides instead.",
    variable=False,
    type=click.Choice(["read", "operate", "admin"]),
    default="read",
    show_default=True,
)
def export(directory: Path, secret: str | None, secret_file: str | None, days: int, role: str) -> None:
    """Write a client certificate of the secret, for Prometheus or curl.

    Its holder can't act as a node, and can't learn the secret. Run the command again to renew the files.
    """
    from coterie.transport.certificate_ids import SHARED
    from coterie.transport.errors import SecretError
    from coterie.transport.secret import parse_secrets, read_secrets
    from coterie.transport.secret_authority import issue

    secret, secret_file = one_secret(secret or "", secret_file or "", typed_flags())
    if not secret and not secret_file:
        raise CommandError("this command needs the secret of the cluster: set COTERIE_SECRET, or give --secret-file")
    try:
        secrets = read_secrets(secret_file) if secret_file else parse_secrets(secret)
    except SecretError as error:
        raise CommandError(f"{'--secret-file' if secret_file else 'COTERIE_SECRET'} {error}") from None
    issued = issue(secrets, "", datetime.datetime.now(datetime.UTC), datetime.timedelta(days=days), role)
    ca, certificate, key = (directory / name for name in ("ca.pem", "client.pem", "client-key.pem"))
    files = {ca: issued.ca, certificate: issued.chain, key: issued.key}
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for path in files:
            if path.exists() and not (path.is_file() and path.read_bytes().startswith(MARK)):
                raise CommandError(f"{path} is not from this command, and is not overwritten: give another DIRECTORY")
        for path, pem in files.items():
            _replace(path, MARK + pem, 0o600 if path == key else 0o644)
    except OSError as error:
        raise CommandError(f"{str(directory)!r}: {error.strerror}; give a directory that this user may write to") from None
    click.echo(f"wrote {ca}, {certificate} and {key} with the role {role}, valid until {issued.not_after:%Y-%m-%d}")
    click.echo(f"Every node's certificate has the name {SHARED}: give Prometheus `server_name: {SHARED}`.")


def _replace(path: Path, content: bytes, mode: int) -> None:
    """Replace a file in one step, because Prometheus may read it at any time."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            os.fchmod(descriptor, mode)
        Path(temporary).replace(path)
    finally:
        with contextlib.suppress(FileNotFoundError):
            Path(temporary).unlink()
