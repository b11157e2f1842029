"""Greenlets that block inside coroutines don't disturb each other's event loops."""

from tests.support.processes.programs import output_of

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import asyncio, threading
from coterie.sdk.calls.coroutines import CoroutineRunner

entered, resume = threading.Event(), threading.Event()

async def call():
    task = asyncio.current_task()
    entered.set()
    resume.wait()
    await asyncio.sleep(0)
    return asyncio.current_task() is task

async def view():
    task = asyncio.current_task()
    resume.set()
    print(running.ended.result(), asyncio.current_task() is task)

runner = CoroutineRunner()
running = runner.start(call, lambda cancel: None)
entered.wait()
asyncio.run(view())
"""


def test_a_view_and_a_call_each_keep_their_task_while_they_block(tmp_path):
    assert output_of(tmp_path, PROGRAM) == "True True\n"
