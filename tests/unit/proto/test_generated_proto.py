"""The generated protobuf code is up to date and runs on the oldest allowed runtime."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from coterie.proto.generated import client_pb2, cluster_pb2, node_pb2
from tools import generate_proto


def test_oldest_supported_runtime_loads_the_generated_code() -> None:
    lower_bound = re.search(r'"protobuf>=([\d.]+)"', (generate_proto.ROOT / "pyproject.toml").read_text())
    assert lower_bound is not None
    for module in ("client_pb2.py", "cluster_pb2.py", "node_pb2.py"):
        generator = re.search(r"# Protobuf Python Version: ([\d.]+)", (generate_proto.HERE / module).read_text())
        assert generator is not None
        assert _numbers(generator[1]) <= _numbers(lower_bound[1])
        assert _numbers(generator[1])[0] == _numbers(lower_bound[1])[0]  # a runtime supports code of its own and the previous major version


def _numbers(version: str) -> list[int]:
    return [int(part) for part in f"{version}.0".split(".")[:3]]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_generated_code_is_up_to_date(tmp_path: Path) -> None:
    try:
        generate_proto.generator()
    except subprocess.CalledProcessError as error:
        pytest.skip(f"the generator cannot be installed here: {(error.stderr or str(error)).strip().splitlines()[-1]}")
    for path in generate_proto.generate(tmp_path):
        assert path.read_text() == (generate_proto.HERE / path.name).read_text(), f"{path.name} is out of date: run `make proto`"


def test_json_names_match_those_of_go_nodes() -> None:
    fields = {message.name: [f.json_name for f in message.fields] for message in cluster_pb2.DESCRIPTOR.message_types_by_name.values()}
    assert fields["JoinRequest"] == ["id", "raftAddr"]
    assert fields["JoinResponse"] == ["accepted", "leader", "error"]
    assert fields["AppWriteRequest"] == ["op", "data"]
    assert fields["SubscribeRequest"] == ["nodeId"]
    assert fields["SubscribeMessage"] == ["topic", "data", "seq"]
    assert fields["AckRequest"] == ["topic", "seq", "nodeId"]


def test_service_and_method_names_are_stable() -> None:
    methods = {
        service.full_name: [m.name for m in service.methods]
        for file in (client_pb2, cluster_pb2, node_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
    }
    assert methods == {
        "coterie.v1.Client": ["Publish", "Apply", "Read"],
        "cluster.v1.Management": ["GetStatus", "Join", "Leave", "AppWrite", "AppSync"],
        "cluster.v1.Replication": ["Subscribe", "Ack"],
        "coterie.v1.Node": [
            *("Read", "ReadIndex", "Outcomes", "Compare", "Transfer", "ChangeTopics", "Forward", "Acks", "HandlerState", "State", "Follow"),
            *("KeepPositions", "Positions", "Shortfall", "ReportWarnings", "Clock", "CallBack"),
        ],
    }
