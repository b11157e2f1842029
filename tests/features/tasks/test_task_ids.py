"""An id stands for one call, and a default name for one module's function."""

from __future__ import annotations

import contextlib
import runpy
import time

import pytest

from coterie import AlreadyApplied, BatchFailed, IdConflict, TaskFailed, current_run
from coterie.sdk.calls.signatures import importable_module
from coterie.state.messages import request
from coterie.state.tasks.commands import AdvanceTasks
from coterie.testing import LocalCluster, eager
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1) as nodes:
        yield nodes["n1"]


@pytest.fixture(params=["cluster", "eager"])
def cluster(request, node):
    with eager(node) if request.param == "eager" else contextlib.nullcontext():
        yield node


@pytest.fixture
def name(request):
    return request.node.name[-40:]


def test_only_the_same_call_may_repeat_an_id(cluster, name):
    calls = []

    @cluster.task(name=name)
    def charge(cents: int, tags: set[int], currency: str = "EUR") -> int:
        calls.append(cents)
        return cents

    assert charge.using(id=name).enqueue(500, {0, 8}).result(30) == 500
    assert charge.using(id=name, priority=3).enqueue(tags={8, 0}, cents=500, currency="EUR").result(30) == 500
    with pytest.raises(IdConflict, match="other arguments"):
        charge.using(id=name).enqueue(900, {0, 8})
    assert calls == [500]


def test_a_retry_may_change_its_call_but_an_uncaught_conflict_fails_a_task_at_once(cluster, name):
    @cluster.task(name=f"{name}-note")
    def note(attempt: int) -> int:
        return attempt

    @cluster.task(name=name, backoff=0)
    def parent(is_first: bool) -> None:
        note.using(id=name).enqueue(current_run().attempt if is_first else 0)
        assert current_run().attempt == 2

    parent.enqueue(True).result(30)
    assert note.get_result(name).result(30) == 1
    with pytest.raises(TaskFailed, match=r"failed in attempt 1: .*IdConflict"):
        parent.enqueue(False).result(30)


def test_a_conflict_in_a_batch_fails_a_task_at_once(node, name):
    @node.task(name=f"{name}-charge")
    def charge(cents: int) -> None: ...

    @node.task(name=name, backoff=0)
    def bill() -> None:
        with node.batch():
            for cents in (500, 900):
                charge.using(id=name).enqueue(cents)

    with pytest.raises(TaskFailed, match=r"failed in attempt 1: .*IdConflict"):
        bill.enqueue().result(30)
    with pytest.raises(IdConflict) as caught:
        bill()
    assert isinstance(caught.value, BatchFailed)
    assert (caught.value.stored, caught.value.not_stored) == ([name], [name])


def test_keep_0_frees_the_id_at_the_end_of_the_task(cluster, name):
    calls = []

    @cluster.task(name=name, keep=0)
    def refresh(number: int) -> None:
        calls.append(number)

    def is_accepted():
        with contextlib.suppress(IdConflict):
            return refresh.using(id=name).enqueue(2)

    refresh.using(id=name).enqueue(1)
    eventually(is_accepted)
    eventually(lambda: calls == [1, 2])


def test_a_repeat_after_the_result_has_gone_is_logged_and_does_not_run(node, name, caplog):
    calls = []
    invoice = node.task(name=name)(lambda: calls.append(None))
    first = invoice.using(id=name).enqueue()
    first.result(30)
    node.ref.ask(request(AdvanceTasks(int(time.time() * 1000))))
    node.ref.ask(request(AdvanceTasks(int((time.time() + 7200) * 1000))))
    with pytest.raises(AlreadyApplied, match="has succeeded, but its result is no longer kept"):
        first.result(30)
    assert invoice.using(id=name).enqueue().status() == "succeeded"
    assert len(calls) == 1
    eventually(lambda: "give the function a short `keep`" in caplog.text)


def test_a_file_has_the_same_module_however_it_is_loaded(tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    file = tmp_path / "shop/app.py"
    file.write_text("def remove(): ...\nmodule = find(remove)\n")
    for loaded_as in ("shop.app", "__main__", "uwsgi_file_shop_app"):
        assert runpy.run_path(str(file), {"find": importable_module}, loaded_as)["module"] == "shop.app"
