"""The flags that several commands of `coterie` share.

Most flags also have an environment variable: for `--raft-addr`, it is `COTERIE_RAFT_ADDR`.
Flags of a single request, such as `--message-id`, have none, because a forgotten variable could change a later publish.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource

from coterie.cli.choice import DEFAULT_ADDRESS, Choice
from coterie.cli.output import CommandError
from coterie.cli.streams import STANDARD

F = TypeVar("F", bound=Callable[..., Any])


class UserPath(click.Path):
    """A path as in `Config`, since no shell expands the `~` of `--data=~/a`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        from coterie.actors.runtime.arguments import path

        name = path(value)
        if not self.allow_dash:
            _refuse_dash(ctx, param, name)
        return super().convert(name, param, ctx)


def _refuse_dash(ctx: click.Context | None, param: click.Parameter | None, value: str | None) -> str | None:
    if value == STANDARD:
        raise click.BadParameter("standard input or output (-) can't be used here; give a path, or ./- for that name.", ctx, param)
    return value


class Size(click.ParamType[int]):
    """Bytes above zero, such as `512MB`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        from coterie.actors.runtime.arguments import size

        try:
            number = size(value)
        except ValueError as error:
            self.fail(f"{value!r}: {error}.", param, ctx)
        if number < 1:
            self.fail(f"{value!r}: give a size above zero.", param, ctx)
        return number


class _Option(click.Option):
    """An option whose variable may have spaces or quotes around its value."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        value = super().resolve_envvar_value(ctx)
        if self.name == "dns_port" and value is not None and "://" in value:  # Kubernetes describes a service `coterie-dns`
            return None
        if value is None or self.type is click.STRING or isinstance(self.type, UserPath):  # their parsers decide
            return value
        from coterie.actors.runtime.arguments import trimmed

        return trimmed(value).lower() or None


PATH: Final = UserPath(path_type=Path)
PATH_TEXT: Final = UserPath(readable=False)  # the command reports a file that it can't read
FILE_OR_STREAM: Final = UserPath(readable=False, allow_dash=True)  # see `streams`


def flag(name: str, text: str, *, variable: bool = True, **more: Any) -> Callable[[F], F]:
    """Define a flag.

    Args:
        variable: Whether an environment variable can set the flag.
        more: Other arguments of `click.option`.
    """
    return click.option(
        f"--{name}", cls=_Option, help=text, envvar="COTERIE_" + name.upper().replace("-", "_") if variable else None, **more
    )


def switch(name: str, text: str) -> Callable[[F], F]:
    return flag(name, text, is_flag=True, default=None)


def combine(*decorators: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine several flags into one decorator.

    The help text lists the flags in this order.
    """
    return lambda function: functools.reduce(lambda f, decorate: decorate(f), reversed(decorators), function)


# -- flags that several commands share ------------------------------------------------------------------------------------------------

ID: Final = flag("id", "Id of the node.", required=True, metavar="ID")
OUTPUT: Final = flag(
    "output", "Format of the answer. Default: a table on a terminal, otherwise JSON.", type=click.Choice(["table", "json"])
)
TLS: Final = combine(
    switch("tls-enable", "Use TLS."),
    flag("tls-ca", "PEM file with the CA certificates that verify the other side.", type=PATH_TEXT, metavar="FILE"),
    flag("tls-cert", "PEM file with the certificate of this node or client, and its chain.", type=PATH_TEXT, metavar="FILE"),
    flag("tls-key", "PEM file with the private key of --tls-cert.", type=PATH_TEXT, metavar="FILE"),
    switch("tls-skip-verify", "Accept any server certificate. For experiments only."),
    flag("tls-server-name", "Name that a server's certificate must contain, instead of the address of the server.", metavar="NAME"),
)
TLS_NAMES: Final = ("tls_enable", "tls_ca", "tls_cert", "tls_key", "tls_skip_verify", "tls_server_name")
SECRET: Final = combine(
    flag("secret", "Secret of the cluster. Prefer its variable or --secret-file, because other users can see flags.", metavar="SECRET"),
    flag("secret-file", "File with the secret of the cluster.", type=PATH_TEXT, metavar="FILE"),
)
REPLICAS: Final = combine(
    flag("hosts", "DNS name of all replicas, or a list. If one doesn't answer, the command tries the next one.", metavar="HOSTS"),
    SECRET,
    click.option(
        "--data",
        "directory",
        help="Data directory of a node on this machine. The command gets the address and the credentials from that node.",
        type=PATH,
        metavar="DIRECTORY",
    ),
)
TOKEN: Final = flag(
    "token-file",
    "File with a token. The command sends the token only over verified TLS, or to this machine.",
    type=PATH_TEXT,
    metavar="FILE",
)


def typed_flags() -> list[str]:
    """Return the flags of the current command that are on the command line."""
    context = click.get_current_context()
    return [p.opts[0] for p in context.command.params if context.get_parameter_source(p.name or "") is ParameterSource.COMMANDLINE]


def take_choice(flags: dict[str, Any]) -> Choice:
    """Remove the values of `REPLICAS`, `TLS` and `TOKEN`, and return them."""
    tls = {name: flags.pop(name) for name in TLS_NAMES}
    hosts, secret, secret_file, token_file = (flags.pop(name, None) or "" for name in ("hosts", "secret", "secret_file", "token_file"))
    return Choice(typed_flags(), flags.pop("directory"), hosts, secret, secret_file, tls, token_file)


def target_options(timeout: str, late: bool = False) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add the flags that choose a node.

    The command receives them as a `Target`, its first argument.

    Args:
        timeout: The default of --timeout.
        late: Pass the `Choice` instead, for a command that waits for a node, or may need none.
    """
    flags = combine(
        REPLICAS,
        flag(
            "addr",
            "Management address of a node, host:port. Separate several addresses with commas. If a node doesn't answer, the command tries the next one.",
            default=DEFAULT_ADDRESS,
            show_default=True,
            metavar="ADDRESSES",
        ),
        flag(
            "timeout",
            "Maximum time to wait for each answer, in seconds, or for example 1500ms, 3s, 1m.",
            default=timeout,
            show_default=True,
            metavar="DURATION",
        ),
        flag("mgmt-proto", "Protocol that --addr uses.", type=click.Choice(["http", "grpc"]), default="http", show_default=True),
        TLS,
        TOKEN,
    )

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @flags
        @functools.wraps(command)
        def gathered(addr: str, timeout: str, mgmt_proto: str, **rest: Any) -> Any:
            context, choice = click.get_current_context(), take_choice(rest)
            if context.invoked_subcommand is not None:  # the subcommand has its own flags, and would choose another node
                for given in choice.typed:
                    raise CommandError(f"{given} must come after `{context.info_name} {context.invoked_subcommand}`; nothing was done")
                return None
            is_default = context.get_parameter_source("addr") is ParameterSource.DEFAULT
            choice = choice._replace(addr=None if is_default else addr, timeout=timeout, protocol=mgmt_proto)
            return command(choice if late else choice.target(), **rest)

        return gathered

    return decorate


def examples(name: str, *arguments: str) -> str:
    """Return a help epilog that shows example command lines with these arguments."""
    return "\b\nExamples:\n" + "\n".join(f"  coterie {name} {each}".rstrip() for each in arguments)


def command(name: str, *arguments: str) -> Callable[[Callable[..., Any]], click.Command]:
    """Define a command of `coterie`.

    Args:
        arguments: The arguments in each of its examples.
    """
    return click.command(name, epilog=examples(name, *arguments))


def variable_of(parameter: str) -> str:
    """Return " (from COTERIE_…)" if the parameter came from that variable, else ""."""
    context = click.get_current_context(silent=True)
    if context is None or context.get_parameter_source(parameter) is not ParameterSource.ENVIRONMENT:
        return ""
    return f" (from {next(p.envvar for p in context.command.params if p.name == parameter)})"


# -- flags of `coterie run`: fields of `Config`, whose documentation has the details -----------------------------------------------

SETTINGS: Final = combine(
    flag("hosts", "DNS name of all replicas, or a list. With --data and a secret, the node needs no other flag.", metavar="HOSTS"),
    SECRET,
    flag("id", "Id of the node. With --hosts, the node can choose one.", metavar="ID"),
    flag("raft-addr", "Address to bind for Raft.", show_default="127.0.0.1:9520", metavar="HOST:PORT"),
    flag("mem-bind", "Address to bind for gossip, over UDP and TCP.", show_default="127.0.0.1:7946", metavar="HOST:PORT"),
    flag("mem-adv", "Gossip address that the node announces to other nodes.", show_default="the bound address", metavar="HOST:PORT"),
    flag("join", "Gossip addresses of other nodes: host:port,host:port.", metavar="ADDRESSES"),
    flag("mgmt-addr", "Address to bind for the management API.", show_default="127.0.0.1:17946", metavar="HOST:PORT"),
    flag("client-addr", "Address to bind for clients on other machines. Default: none, unless --hosts implies it.", metavar="HOST:PORT"),
    flag("probe-addr", "Address to bind for /livez and /readyz without TLS. Default: none.", metavar="HOST:PORT"),
    flag("mgmt-hosts", "Additional host names that clients may use for the management API over plain HTTP.", metavar="NAMES"),
    flag("mgmt-proto", "Protocol at the management address.", show_default="http", type=click.Choice(["http", "grpc"])),
    flag(
        "auth-file",
        "File with the tokens that the management API accepts. Requires a secret or --tls-ca, except on one host.",
        metavar="FILE",
        callback=_refuse_dash,
    ),
    flag(
        "gossip-key",
        "Keys for gossip, in base64 or hex. The first key encrypts. Prefer the environment variable, because other users can see flags.",
        metavar="KEYS",
    ),
    switch(
        "insecure-network",
        "Let other machines connect without TLS and --gossip-key. Every machine on the network can then write to the cluster.",
    ),
    flag("cluster-name", "Label that separates this cluster's gossip from other clusters. Must be the same on all nodes.", metavar="NAME"),
    flag(
        "http-addr", "Address to bind for HTTP when --mgmt-proto is grpc.", show_default="the port after --mgmt-addr", metavar="HOST:PORT"
    ),
    flag(
        "grpc-addr", "Address to bind for gRPC when --mgmt-proto is http.", show_default="the port after --mgmt-addr", metavar="HOST:PORT"
    ),
    flag("discovery", "Source of seeds in addition to --join: static, dns or file.", show_default="static", metavar="KIND"),
    flag(
        "dns-names", "Names to look up. Each is _service._proto.domain (SRV), a host name (with --dns-port), or host:port.", metavar="NAMES"
    ),
    flag("dns-port", "Gossip port for names that are looked up as A and AAAA records.", show_default="7946", type=int, metavar="PORT"),
    flag("dns-servers", "IP addresses of the DNS servers to use. Default: the servers of the system.", metavar="ADDRESSES"),
    flag("disc-refresh", "Interval between searches for seeds, for example 1500ms, 5s, 1m.", show_default="5s", metavar="DURATION"),
    flag(
        "file-path",
        "File with seeds, or a pattern that matches several files. Lines or commas separate seeds, and # starts a comment.",
        metavar="PATH",
        callback=_refuse_dash,
    ),
    flag("file-env", "Environment variable with seeds. If it is set, the node ignores --file-path.", metavar="NAME"),
    TLS,
    flag(
        "tls-verify-ids",
        "Accept a certificate only for the node ids that it contains. Set this to false while you reissue certificates.",
        type=bool,
        show_default="True",
        metavar="BOOLEAN",
    ),
    switch("trace", "Write tracing spans to the log, one line for each. To export spans, set the OTEL_* variables."),
    switch("bootstrap", "Form a new cluster, unless --data or the seeds already belong to a cluster."),
    flag("bootstrap-expect", "Form a new cluster as soon as this many empty nodes see each other.", type=int, metavar="N"),
    switch("auto-join", "Ask the leader to join the quorum. While this node leads, it admits nodes that ask."),
    flag("max-voters", "With --auto-join: the maximum number of voters, which must be odd.", show_default="5", type=int, metavar="N"),
    flag("min-voters", "With --remove-dead-after: the minimum number of voters.", show_default="3", type=int, metavar="N"),
    flag("remove-dead-after", "Remove a server from the quorum after this time without contact.", show_default="never", metavar="DURATION"),
    flag("retain-records", "Number of records to keep in each topic.", show_default="100000", type=int, metavar="N"),
    flag("retain-bytes", "Bytes to keep in each topic, for example 512MB.", show_default="268435456", metavar="SIZE"),
    flag("retain-age", "Age at which records are removed.", show_default="never", metavar="DURATION"),
    flag(
        "retain-topics",
        "Other limits for some topics, for example 'logs.*: records=1000 age=24h; audit: bytes=5GB'.",
        metavar="RULES",
    ),
    flag("retain-total-bytes", "Bytes to keep in all topics together. Default: no limit.", metavar="SIZE"),
    flag(
        "data",
        "Directory for the state of the node. A node needs it, or --in-memory.",
        metavar="DIRECTORY",
        callback=_refuse_dash,
    ),
    switch("in-memory", "Start without --data, for a test. The node loses all its state when it stops."),
    flag(
        "archive",
        "Archive of the cluster: s3://bucket/path or file:///path. COTERIE_ARCHIVE_KEY or COTERIE_ARCHIVE_KEY_FILE sets its key.",
        metavar="URL",
    ),
    flag("archive-interval", "Time between two uploads to the archive.", show_default="1s", metavar="DURATION"),
    flag("archive-keep", "How far back a restore from the archive can go.", show_default="7d", metavar="DURATION"),
    flag("backlog-size", "Bytes of all tasks that wait or run. The leader's value applies. Default: 2GiB.", metavar="SIZE"),
    flag(
        "disk-reserve",
        "Bytes to keep free on the disk, but at most an eighth of the disk. The cluster refuses publishes if a quorum has less free space.",
        show_default="268435456",
        metavar="SIZE",
    ),
)
SETTING_NAMES: Final = frozenset(str(each.name) for each in SETTINGS(click.Command("run")).params)
LOG: Final = combine(
    flag(
        "log-level",
        "Minimum level of the messages to log.",
        type=click.Choice(["debug", "info", "warning", "error"]),
        default="info",
        show_default=True,
    ),
    flag(
        "log-format",
        "text, or json with one object per line.",
        type=click.Choice(["text", "json"]),
        default="text",
        show_default=True,
    ),
)
