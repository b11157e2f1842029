"""The settings of one process: keywords, variables and flags."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from coterie import Config, ConfigError, cli
from coterie.node.ipc.launch import node_settings
from coterie.taskqueue.tasks.worker_settings import WorkerSettings, override


@pytest.fixture(autouse=True)
def _without_flags() -> Iterator[None]:
    yield
    override({})


def test_the_defaults_serve_every_queue() -> None:
    settings = WorkerSettings.of(Config(node_id="n1"))
    assert settings == WorkerSettings() == (frozenset(), 8, 2, 0, 0)
    assert settings.serves("ocr")


def test_a_flag_overrides_a_keyword_and_that_a_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"QUEUES": "ocr, mail", "TASK_THREADS": "3", "PROCESSES": "5", "MAX_MEMORY": "1GB", "MAX_TASKS": ""}.items():
        monkeypatch.setenv(f"COTERIE_{name}", value)
    override({"processes": "7", "queues": (), "max_tasks": None})
    settings = WorkerSettings.of(Config(node_id="n1", task_threads=4, processes=6))
    assert settings == ({"ocr", "mail"}, 4, 7, 0, 10**9)
    assert settings.serves("mail") and not settings.serves("default")
    assert Config.from_env(task_threads=4).task_threads == 3


def test_the_node_never_sees_them() -> None:
    common: dict[str, Any] = {"hosts": "shop", "insecure_network": True, "data_dir": "/data"}
    own = Config(**common, queues=["ocr"], task_threads=8, processes=4, max_tasks=50, max_memory="1GB")
    assert node_settings(own) == node_settings(Config(**common))


@pytest.mark.parametrize(
    ("name", "value"), [("queues", ","), ("queues", 3), ("task_threads", 0), ("processes", 0), ("max_tasks", -1), ("max_memory", "1G")]
)
def test_an_invalid_value_is_refused(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=name):
        Config(node_id="n1", **{name: value})


@pytest.mark.parametrize(("flag", "value"), [("--processes", "0"), ("--max-memory", "much"), ("--queue", "")])
def test_an_invalid_flag_is_refused_before_the_import(flag: str, value: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        cli.main(["worker", "missing:cluster", flag, value])
    assert end.value.code == 2
    assert flag in capsys.readouterr().err
