"""Looking at the call stacks must not disturb the program."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from coterie.actors.host_process.frames import pytest_config
from tests.support.processes.programs import output_of

WATCHED = """
import sys, threading
from coterie import Cluster

sys.addaudithook(lambda event, arguments: event == "sys._current_frames" and print("read"))
threading.Thread(target=lambda: print(type(Cluster(node_id="n1")).__name__)).start()
"""


def test_no_other_stack_is_read_in_a_program_without_servers_and_test_runners(tmp_path):
    assert output_of(tmp_path, WATCHED) == "Cluster\n"


def test_a_thread_finds_the_configuration_of_pytest(pytestconfig):
    with ThreadPoolExecutor() as pool:
        assert pool.submit(pytest_config).result() is pytestconfig
