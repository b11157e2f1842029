"""The campaign of containers finds repeated tasks, and misses no file or procedure."""

from __future__ import annotations

import re

from tests.chaos.containers.orders import repeated
from tests.chaos.containers.stage import COMPOSE_FILES, NAME, ROOT, procedures
from tests.guides.page import blocks


def test_a_repeat_counts_for_the_program_whose_attempt_was_lost() -> None:
    mails = [["1", "uvicorn"], ["1", "coterie"], ["2", "coterie"], ["3", "uvicorn"], ["2", "uvicorn"]]
    assert repeated(mails, since=0) == [("1", "uvicorn"), ("2", "coterie")]
    assert repeated(mails, since=3) == [("2", "coterie")]
    assert repeated(mails, since=5) == []


def test_the_campaign_knows_every_compose_file() -> None:
    files = [file for file in ROOT.glob("deploy/**/*.y*ml") if re.search("^services:", file.read_text(), re.M)]
    assert sorted(file.relative_to(ROOT).as_posix() for file in files) == sorted(COMPOSE_FILES)


def test_the_campaign_reads_every_block_of_the_manual_that_calls_docker() -> None:
    written = [[command for command, _ in block.commands] for page in sorted(ROOT.glob("docs/**/*.md")) for block in blocks(page)]
    with_docker = [commands for commands in written if any(command.startswith("docker ") for command in commands)]
    assert with_docker == list(procedures().values())


def test_no_command_of_the_campaign_names_an_image_or_a_volume_of_the_user() -> None:
    commands = "\n".join(command for commands in procedures().values() for command in commands)
    left = set(re.findall(r"shop[\w.-]*/?", NAME.sub("ours", commands)))
    assert left == {"shop/", "shop.backup"}
