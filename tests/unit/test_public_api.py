"""The public API: every specified name exists, is documented and typed."""

from __future__ import annotations

import ast
import pydoc
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import attrs
import pykka
import pytest

import coterie

CONTRACT = """
    ClusterSupervisor Config HandlerActor Join Leave Publish Published Read RegisterHandler Status ClusterStatus Subscribe Write Cluster AsyncCluster
    NotLeader NoQuorum Indeterminate Overloaded PayloadTooLarge AlreadyMember VersionMismatch Unreachable ConfigError StorageError CoterieError
    LeaderChanged ElectionStart ElectionEnd MemberJoin MemberLeave MemberFailed
""".split()  # noqa: SIM905 - easier to compare with the specification
ERRORS = [name for name in coterie.__all__ if isinstance(getattr(coterie, name), type) and issubclass(getattr(coterie, name), Exception)]
MESSAGES = ["Publish", "PublishMany", "Write", "Read", "Join", "Leave", "Status", "Subscribe", "RegisterHandler", "TransferLeadership"]


@pytest.mark.parametrize("name", sorted({*CONTRACT, *coterie.__all__}))
def test_public_name_is_importable_and_documented(name: str) -> None:
    value = getattr(coterie, name)
    assert value.__name__ == name
    assert name in pydoc.render_doc(value)
    assert name in dir(coterie)
    assert name in coterie.__all__


@pytest.mark.parametrize("name", [name for name in sorted(coterie.__all__) if isinstance(getattr(coterie, name), type)])
def test_public_class_and_its_methods_have_docstrings(name: str) -> None:
    """Editors and `help()` show them."""
    value = getattr(coterie, name)
    assert vars(value)["__doc__"], name
    inherited = {method for base in value.__mro__[1:] for method in vars(base)}
    own = [
        n
        for n, member in vars(value).items()
        if not n.startswith("_") and n not in inherited and (callable(member) or isinstance(member, property))
    ]
    assert [method for method in own if not getattr(value, method).__doc__] == []


def test_docstrings_refer_to_names_that_a_reader_can_open() -> None:
    """`help("coterie.Cluster.lock")` must not end at a name that `help` doesn't find."""
    for owner in (coterie.Cluster, coterie.AsyncCluster):
        for method in dir(owner):
            for name in re.findall(r"\b[Ss]ee `([\w.]+)`", pydoc.getdoc(getattr(owner, method))) if method[0] != "_" else ():
                assert pydoc.locate(name) or pydoc.locate(f"coterie.{name}"), f"{owner.__name__}.{method}: {name}"


def test_stub_lists_all_public_names() -> None:
    stub = ast.parse((Path(coterie.__file__).parent / "__init__.pyi").read_text())
    imported = {alias.asname or alias.name for node in ast.walk(stub) if isinstance(node, ast.ImportFrom) for alias in node.names}
    assert set(coterie.__all__) <= imported


def test_unknown_name_raises_an_error() -> None:
    with pytest.raises(AttributeError, match="'coterie' has no attribute 'Clutser'"):
        _ = coterie.Clutser
    with pytest.raises(ImportError):
        exec("from coterie import Clutser")


def test_import_loads_no_heavy_modules() -> None:
    script = "import coterie, sys; sys.exit(any(m in sys.modules for m in ('grpc', 'lmdb', 'pykka', 'uvicorn', 'httpx', 'attrs')))"
    assert subprocess.run([sys.executable, "-c", script], timeout=60, check=False).returncode == 0


def test_the_client_loads_no_server_modules() -> None:
    script = "from coterie import AsyncCluster, Cluster; import coterie.sdk.link.reference, sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], timeout=120, check=True, capture_output=True, text=True)
    assert not {"grpc", "lmdb", "uvicorn"} & set(done.stdout.split())


ONLY_WHEN_USED = {"asyncio", "ssl", "msgspec", "coterie.jobs", "coterie.locks", "coterie.maps"}


def test_creating_a_cluster_loads_nothing_that_only_its_start_needs() -> None:
    script = "from coterie import Cluster; Cluster(node_id='n1'); import sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], timeout=120, check=True, capture_output=True, text=True)
    assert not {*ONLY_WHEN_USED, "opentelemetry", "coterie.actors.handler", "coterie.transport.tokens"} & set(done.stdout.split())


SERVICE = """
import sys
from coterie import Cluster

ANY = "127.0.0.1:0"
cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1])
cluster.on("orders", each="node", name="listener on orders")(lambda data: None)
with cluster:
    cluster.publish("orders", b"42", acks="all", timeout=60)
print(*sys.modules)
"""


def test_a_service_loads_no_features_that_it_does_not_use(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", SERVICE, str(tmp_path / "n1")], timeout=120, check=True, capture_output=True, text=True)
    assert {*ONLY_WHEN_USED, "grpc", "lmdb", "uvicorn"} & set(done.stdout.split()) == set()


def test_supervisor_loads_tls_and_go_modules_only_when_needed() -> None:
    script = "import coterie.node.process.serving, sys; print(*{'cryptography', 'grpclib', 'h2'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", script], timeout=120, check=True, capture_output=True, text=True)
    assert done.stdout.split() == []


@pytest.mark.parametrize("name", ERRORS)
def test_error_derives_from_coterie_error_and_has_a_docstring(name: str) -> None:
    error = getattr(coterie, name)
    assert issubclass(error, coterie.CoterieError)
    assert error.__doc__


def test_errors_also_derive_from_python_errors_of_the_same_meaning() -> None:
    assert issubclass(coterie.ConfigError, ValueError)
    assert issubclass(coterie.PayloadTooLarge, ValueError)
    assert issubclass(coterie.DeadlineExceeded, pykka.Timeout)
    assert issubclass(coterie.DeadlineExceeded, coterie.Indeterminate)
    assert not issubclass(coterie.NoQuorum, coterie.Indeterminate)
    assert not issubclass(coterie.Overloaded, coterie.Indeterminate)
    refused = coterie.NotLeader("n2", "10.0.0.2:17946")
    assert (refused.leader_id, refused.leader_addr) == ("n2", "10.0.0.2:17946")
    assert "10.0.0.2:17946" in str(refused)


@pytest.mark.parametrize("name", MESSAGES)
def test_messages_are_attrs_classes(name: str) -> None:
    assert attrs.has(getattr(coterie, name))


def test_public_signatures_are_stable() -> None:
    assert attrs.asdict(coterie.Published("t", 1, 2)) == {"topic": "t", "seq": 1, "index": 2}
    many = coterie.PublishedMany("t", 3, 2, 9)
    assert (attrs.asdict(many), many.last_seq) == ({"topic": "t", "first_seq": 3, "count": 2, "index": 9}, 4)
    assert coterie.Write("reserve", b"42") == coterie.Write(op="reserve", data=b"42")
    assert coterie.Status() == coterie.Status(local=False)
    assert [f.name for f in attrs.fields(coterie.ClusterStatus)][:6] == [
        "healthy",
        "term",
        "leader_id",
        "leader_addr",
        "members",
        "warnings",
    ]
    assert issubclass(coterie.ClusterSupervisor, pykka.ThreadingActor)
    assert issubclass(coterie.HandlerActor, pykka.ThreadingActor)
    for event in ("LeaderChanged", "ElectionStart", "ElectionEnd", "MemberJoin", "MemberLeave", "MemberFailed", "ReplicationGap"):
        fields = [f.name for f in attrs.fields(getattr(coterie, event))]
        assert fields[:2] == ["time", "term"]
    for method in ("publish", "publish_many", "write", "read", "status", "join", "leave", "events", "stop"):
        assert callable(getattr(coterie.Cluster, method)) and callable(getattr(coterie.AsyncCluster, method))


@pytest.mark.parametrize("cluster", [coterie.Cluster, coterie.AsyncCluster])
def test_a_wrong_argument_gets_a_hint(cluster: Any) -> None:
    with pytest.raises(TypeError, match="'n1' is not a Config; use node_id='n1'"):
        cluster("n1")
    with pytest.raises(TypeError, match="there is no setting 'datadir'; use 'data_dir'"):
        cluster(node_id="n1", datadir="data")
    with pytest.raises(TypeError, match=r"there is no setting 'x'$"):
        cluster(coterie.Config(node_id="n1"), x=1)
