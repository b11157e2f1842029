"""Long commands show their progress on standard error, and short ones nothing."""

import os
import sys

import pytest

from coterie.cli import commands, key_files, progress
from coterie.cli.output import print_note
from coterie.cli.progress import Progress
from tests.support.waiting import eventually

ONCE = (0.0, 3600.0)
KEY = {"key": "ada", "waiting": 0, "data": "MQ==", "timers": [], "nextTimer": None}
LINE = '{"key":"ada","state":1,"timers":[]}\n'


def test_work_that_ends_before_the_first_pause_prints_nothing(monkeypatch, capsys):
    monkeypatch.setattr(progress, "LOG_PAUSES", (3600.0,))
    with Progress(logs=True) as tell:
        tell("lines", 1, 2)
    assert capsys.readouterr() == ("", "")


def test_a_terminal_gets_one_line_that_makes_way_for_a_note(monkeypatch):
    monkeypatch.setattr(progress, "TERMINAL_PAUSES", ONCE)
    screen, terminal = os.openpty()
    with os.fdopen(screen, "rb") as shown, os.fdopen(terminal, "w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        with Progress() as tell:
            tell("lines", 1000, 4000)
            start = b"\r\x1b[Klines: 1,000 of 4,000 (25 %), after "
            assert shown.read(len(start)) == start
            print_note("a note")
        assert shown.readline().endswith(b" s\r\x1b[Kcoterie: a note\r\n")


def test_a_log_gets_whole_lines(monkeypatch, tmp_path):
    monkeypatch.setattr(progress, "LOG_PAUSES", ONCE)
    log = tmp_path / "log"
    with log.open("a", buffering=1) as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        with Progress(logs=True) as tell:
            tell("lines", 1)
            eventually(log.read_text, "the log has a line")
    (line,) = log.read_text().splitlines()
    assert line.startswith("coterie: lines: 1, after ")


@pytest.mark.parametrize("is_terminal", [False, True], ids=["cron", "terminal"])
@pytest.mark.parametrize("is_joined", [False, True], ids=["apart", "2>&1"])
def test_an_export_shows_progress_only_on_a_terminal_without_its_data(monkeypatch, tmp_path, is_joined, is_terminal):
    data = tmp_path / "data"
    log = data if is_joined else tmp_path / "log"
    is_shown = is_terminal and not is_joined

    def get(target, name, route, after, **fields):
        if after and is_shown:
            eventually(log.read_text, "the terminal has a line")
        return {"keys": [KEY], "next": after + "a" if len(after) < 99 else None}

    monkeypatch.setattr(progress, "LOG_PAUSES", ONCE)
    monkeypatch.setattr(progress, "TERMINAL_PAUSES", ONCE)
    monkeypatch.setattr(os, "get_terminal_size", lambda *_: os.terminal_size((80, 24)))
    monkeypatch.setattr(key_files, "_get", get)
    with data.open("a") as stdout, log.open("a", buffering=1) as stderr:
        stderr.isatty = lambda: is_terminal
        monkeypatch.setattr(sys, "stdout", stdout)
        monkeypatch.setattr(sys, "stderr", stderr)
        commands.main(["actors", "export", "cart", "--addr", "127.0.0.1:1"], standalone_mode=False)
    assert data.read_text() == LINE * 100
    assert ("lines exported: 1, after " in log.read_text()) == is_shown
