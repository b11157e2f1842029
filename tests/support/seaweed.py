"""A real SeaweedFS on loopback, as the bucket of tests, campaigns and benchmarks.

`make seaweedfs` installs it. Every client needs the variables of `use_bucket`, so that none looks for a cloud's metadata service.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Final
from unittest import mock

import pytest

from coterie.node.archive.stores import open_store
from tests.support.ports import free_port
from tests.support.waiting import eventually

REQUIRED: Final = "TESTS_NEED_SEAWEEDFS"  # `.ci/run` sets this variable.
PROGRAM: Final = Path(__file__).parents[2] / "build" / "seaweedfs" / "bin" / "weed"
BUCKET: Final = "shop"
KEY_ID: Final = "MADEUPKEYID"
SECRET: Final = "made-up-secret"


def missing_requirement() -> str:
    return "" if PROGRAM.exists() else "SeaweedFS is not installed; run `make seaweedfs`"


@contextlib.contextmanager
def use_bucket(port: int) -> Iterator[None]:
    """Replace all AWS_* variables with an endpoint on loopback and made-up credentials. Child processes inherit them."""
    others = {name: value for name, value in os.environ.items() if not name.upper().startswith("AWS_")}
    ours = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}", "AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET}
    with mock.patch.dict(os.environ, others | ours | dict.fromkeys(("NO_PROXY", "no_proxy"), "127.0.0.1"), clear=True):
        yield


class Seaweed:
    """A server with the bucket `BUCKET`. It keeps its ports and its objects when it starts again."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._ports = {part: free_port() for part in ("master", "volume", "filer", "s3")}
        self.port = self._ports["s3"]
        self._process: subprocess.Popen[bytes] | None = None
        # The user is no administrator, whose first upload would create a missing bucket.
        user = {"name": "node", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Read", "Write", "List"]}
        (home / "users.json").write_text(json.dumps({"identities": [user]}))

    def start(self) -> None:
        """Start the server, and wait until it can store an object."""
        command = [str(PROGRAM), "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        command += ["-master.volumeSizeLimitMB=256", "-volume.max=100", "-volume.minFreeSpace=0", "-master.peers=none"]
        command += ["-s3", "-s3.config=users.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
        for part, port in self._ports.items():
            command += [f"-{part}.port={port}", f"-{part}.port.grpc={port + 1}"]
        with (self._home / "seaweedfs.log").open("ab") as log:
            self._process = subprocess.Popen(command, cwd=self._home, env={}, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        eventually(self._is_ready, "SeaweedFS is ready", within=120)

    def _is_ready(self) -> bool:
        assert self._process and self._process.poll() is None, (self._home / "seaweedfs.log").read_text()[-2000:]
        # The filer creates the bucket with its first file. It stores only a large file in a volume.
        has_stored = self._status("filer", "PUT", f"/buckets/{BUCKET}/ready", bytes(1 << 16)) == 201
        return has_stored and self._status("s3", "GET", "/status") == 200

    def _status(self, part: str, method: str, path: str, body: bytes | None = None) -> int:
        with contextlib.suppress(OSError), contextlib.closing(HTTPConnection("127.0.0.1", self._ports[part], timeout=30)) as connection:
            connection.request(method, path, body)
            return connection.getresponse().status
        return 0

    def pause(self) -> None:
        """Let all requests hang, until `kill`."""
        assert self._process
        self._process.send_signal(signal.SIGSTOP)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()
        for part, port in self._ports.items():  # No option moves these sockets.
            Path(f"/tmp/seaweedfs-{part}-grpc-{port + 1}.sock").unlink(missing_ok=True)


@contextlib.contextmanager
def running_seaweed(directory: Path | None = None) -> Iterator[Seaweed]:
    """Run a server, and give this process its variables. Its files stay only if you give their directory."""
    if reason := missing_requirement():
        (pytest.fail if os.environ.get(REQUIRED) else pytest.skip)(reason)
    with tempfile.TemporaryDirectory() as home:
        server = Seaweed(directory or Path(home))
        try:
            server.start()
            with use_bucket(server.port):
                open_store(f"s3://{BUCKET}").put("ready", b"ready")  # A new server holds its first upload for up to 15 s.
                yield server
        finally:
            server.kill()
