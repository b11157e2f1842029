"""An operator knows a decorated class before any worker has registered it."""

import asyncio

import pytest

from coterie import AsyncCluster, Cluster, ClusterActor, InvalidRequest
from coterie.testing import FREE_PORT
from tests.support.waiting import PATIENT

SETTINGS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT) | {"node_id": "n1", "bootstrap": True, **PATIENT}


class Chat(ClusterActor[int]):
    def say(self) -> None: ...


def test_each_command_can_be_the_first_use_of_a_decorated_class(tmp_path):
    async def retry() -> int:
        other = AsyncCluster(data_dir=tmp_path, worker=False, **SETTINGS)
        other.actor(name="async", each="key")(Chat)
        async with other:
            return (await other.actor_operator("async").retry())["retried"]

    with Cluster(data_dir=tmp_path, worker=False, **SETTINGS) as cluster:

        def operator(name: str):
            cluster.actor(name=name, each="key")(Chat)
            return cluster.actor_operator(name, timeout="60s")

        assert operator("retry").retry()["retried"] == 0
        assert operator("letters").letters()["letters"] == []
        assert operator("requeue").requeue()["requeued"] == 0
        assert operator("show").show(key="ada")["state"] is None
        assert list(operator("export").export_keys()) == []
        with pytest.raises(InvalidRequest, match="has no state"):
            operator("replace").replace(3, key="ada")
        assert asyncio.run(retry()) == 0
        with pytest.raises(InvalidRequest, match="nobody has registered"):
            cluster.actor_operator("typo").retry()
