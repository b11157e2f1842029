"""What tasks can rely on when processes die, hang or differ. Each worker is a real process."""

from __future__ import annotations

import time

import pytest

from tests.support.processes.nodes import pause_process
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

COMMON = """
def note(what):
    with open(sys.argv[1] + ".notes", "a") as file:
        file.write(f"{what}\\n")

def workers(name):
    return sum(each.workers for each in cluster.status().tasks if each.name == name)

release = threading.Event()
STARTED = time.time()
"""


def start(services, code, **settings):
    process = services(**settings)
    assert process(f"exec({COMMON + code + 'cluster.start()'!r}, globals())") is None
    return process


def notes(directory):
    file = directory.with_name(directory.name + ".notes")
    return file.read_text().split() if file.exists() else []


def test_tasks_that_went_to_a_process_which_never_called_them_run_after_its_death(directory, services):
    code = "@cluster.task(retries=0, ttl=3600)\ndef mail(number: int) -> int:\n    return number\n"
    client, stopped = start(services, code, worker=False), start(services, code)
    eventually(lambda: client("workers('mail')") == 1)
    pause_process(stopped.process.pid)
    assert client("mail.using(id='a').enqueue(7).status()") == "running"
    stopped.kill()
    start(services, code)
    assert client("cluster.task_result('a').result(60)") == 7


def test_a_cancelled_task_does_not_name_a_later_death_as_the_reason(directory, services):
    code = """
@cluster.task(ttl=3600)
def video() -> None:
    note("video")
    release.wait(600)

def message():
    try:
        cluster.task_result("a").result(60)
    except Exception as error:
        return str(error)
"""
    client, worker = start(services, code, worker=False), start(services, code)
    client("video.using(id='a').enqueue().id")
    eventually(lambda: notes(directory))
    client("cluster.task_result('a').cancel()")
    worker.kill()
    assert client("message()") == "task video (a) was cancelled"


@pytest.mark.long
@pytest.mark.alone
def test_a_task_that_kills_its_process_fails_alone_and_holds_up_no_other(directory, services):
    """One worker has four long tasks, the killer, and a stream of short tasks."""
    code = """
@cluster.task(retries=0, ttl=3600)
def video(number: int) -> int:
    note("video")
    while not os.path.exists(sys.argv[1] + ".over"):
        time.sleep(0.05)
    return number

@cluster.task(retries=0, ttl=3600)
def thumbnail() -> None:
    note("thumbnail")
    time.sleep(0.5)
    os.kill(os.getpid(), signal.SIGKILL)

@cluster.task(retries=0, ttl=3600)
def mail(enqueued: float) -> float:
    return time.time() - max(enqueued, STARTED)  # the wait beyond the restarts
"""
    client, worker = start(services, code, worker=False), start(services, code)
    client("[video.using(id=f'video-{number}').enqueue(number).id for number in range(4)]")
    eventually(lambda: len(notes(directory)) == 4)
    client("thumbnail.using(id='killer').enqueue().id")
    mails = []
    while client("cluster.task_result('killer').status()") != "failed":
        mails.append(client("mail.enqueue(time.time()).id"))
        if worker.process.poll() is not None:
            worker = services()
            worker.post(f"exec({COMMON + code + 'cluster.start()'!r}, globals())")
        time.sleep(0.1)  # the pace of the stream
    directory.with_name(directory.name + ".over").touch()
    start(services, code)
    assert client("[cluster.task_result(f'video-{number}').result(60) for number in range(4)]") == [0, 1, 2, 3]
    assert notes(directory).count("thumbnail") == 10
    waits = client(f"[cluster.task_result(each).result(60) for each in {mails}]")
    print(f"{len(waits)} short tasks waited up to {max(waits):.1f} s beyond the restarts")
    assert max(waits) < 10


def test_a_thread_past_its_timeout_holds_its_key(directory, services):
    code = """
@cluster.task(timeout=600, retries=0)
def rewrite(name: str) -> None:
    note(name)
    if name == "slow":
        current_run().stopping.wait(600)
        note("overdue")
        release.wait(600)
        note("returned")
"""
    worker = start(services, code)
    worker("rewrite.using(id='slow', key='k', timeout=0.5).enqueue('slow').id and rewrite.using(id='next', key='k').enqueue('next').id")
    eventually(lambda: "overdue" in notes(directory))
    worker("rewrite.enqueue('other').result(60)")
    worker("release.set()")
    assert worker("cluster.task_result('next').result(60), outcome(cluster.task_result('slow').result, 60)") == (None, "TaskFailed")
    assert notes(directory) == ["slow", "overdue", "other", "returned", "next"]


def test_an_old_worker_leaves_a_task_to_a_new_one(services):
    old = "@cluster.task(retries=0)\ndef receipt(order: int) -> int:\n    return current_run().attempt\n"
    new = old.replace("order: int", "order: int, language: str = 'en'")
    start(services, old)
    client = start(services, new, worker=False)
    client("receipt.using(id='a').enqueue(1, language='de').id")
    eventually(lambda: client("cluster.task_result('a').status()") == "delayed")
    start(services, new)
    assert client("cluster.task_result('a').result(60)") == 1


def test_functions_share_their_threads_by_priority(directory, services):
    code = """
@cluster.task
def block() -> None:
    note("block")
    release.wait(600)

@cluster.task
def mail(name: str) -> None:
    note(name)
"""
    worker = start(services, code, task_threads=1)
    worker("block.enqueue().id")
    eventually(lambda: notes(directory))
    worker("[mail.using(id=name, priority=priority).enqueue(name).id for name, priority in (('low', -1), ('usual', 0), ('high', 5))]")
    assert worker("outcome(mail.using(expires=0.05).enqueue('late').result, 60)") == "TaskCancelled"
    worker("release.set() or cluster.task_result('low').result(60)")
    assert notes(directory) == ["block", "high", "usual", "low"]
