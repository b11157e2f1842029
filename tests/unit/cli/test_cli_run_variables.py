"""`coterie run` and `from_env` make the same node from the same variables."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import attrs
import click
import pytest

from coterie import Config, ConfigError, cli
from coterie.actors.config.environment import variable
from coterie.cli.output import CommandError
from coterie.node.ipc.launch import node_settings
from coterie.transport.secret import new_secret

Run = Callable[..., Config]

OF_A_NODE = sorted(node_settings(Config(node_id="n1")).keys() - {"development", "explicit"})


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Run:
    """A function that returns the settings with which the command starts its node."""

    class Starting(Exception):
        pass

    def start(config: Config) -> None:
        raise Starting(config)

    def run(*flags: str) -> Config:
        with pytest.raises(Starting) as starting:
            cli.commands.main(["run", *flags], standalone_mode=False)
        return starting.value.args[0]

    monkeypatch.setattr("coterie.cli.run.with_node_id", start)
    monkeypatch.setenv("COTERIE_HOSTS", "localhost")
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path))
    return run


def other_values(field: str) -> list[str]:
    default = attrs.fields_dict(Config)[field].default
    if isinstance(default, bool):
        return ["true", "false"]
    if isinstance(default, str):
        return ["end", "grpc", "127.0.0.1:7100"]
    return [str(default + 2), str(default * 0.75)]


@pytest.mark.parametrize("field", OF_A_NODE)
def test_both_take_a_value_or_both_refuse_it(run: Run, monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    for value in other_values(field):
        monkeypatch.setenv(variable(field), value)
        try:
            expected = Config.from_env()
        except ConfigError:
            with pytest.raises((CommandError, click.BadParameter)):
                run()
        else:
            assert node_settings(run()) == node_settings(expected)


def test_a_flag_overrides_its_variable(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_CACHE_SIZE", "256MiB")
    monkeypatch.setenv("COTERIE_BACKLOG_SIZE", "1GiB")
    monkeypatch.setenv("COTERIE_SECRET", new_secret())
    config = run("--backlog-size", "3GiB", "--secret-file", "/run/secret")
    assert (config.cache_size, config.backlog_size, config.secret, config.secret_file) == (256 << 20, 3 << 30, "", "/run/secret")


def test_empty_variables_and_those_of_the_application_set_nothing(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = run()
    for name, value in {"CACHE_SIZE": " ", "WORKER": "false", "ISOLATION": "thread", "TOKEN_FILE": "/token"}.items():
        monkeypatch.setenv(f"COTERIE_{name}", value)
    assert run() == plain


def test_an_error_names_the_variable_of_a_setting_without_a_flag(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_CACHE_SIZE", "much")
    with pytest.raises(CommandError, match=r"^COTERIE_CACHE_SIZE='much'"):
        run()
    monkeypatch.delenv("COTERIE_CACHE_SIZE")
    monkeypatch.setenv("COTERIE_HEARTBEAT_TIMEOUT", "0.2")
    with pytest.raises(CommandError, match=r"^COTERIE_LEASE_TIMEOUT=0.5"):
        run()
