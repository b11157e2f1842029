"""Output that fits only in part fails its command, also with PYTHONUNBUFFERED."""

import subprocess
import sys

import pytest

# A node answers with 3,000 bytes, and the file has room for 100.
PROGRAM = """
import base64, resource
from coterie import cli
from coterie.cli.client import Target

data = base64.b64encode(b"1" * 3000).decode()
answer = {"result": data, "data": data, "keys": [{"key": "a", "data": data, "waiting": 0, "timers": [], "nextTimer": None}], "next": None}
Target.get = Target.post = lambda *_, **__: answer
resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))
cli.main()
"""


@pytest.mark.ci
@pytest.mark.parametrize("command", ["actors export cart", "actors state cart", "read total --output raw", "read total --output json"])
def test_a_command_fails_if_its_output_is_cut_off(tmp_path, command):
    with (tmp_path / "out").open("wb") as out:
        arguments = [sys.executable, "-uBc", PROGRAM, *command.split(), "--addr", "127.0.0.1:1"]
        ran = subprocess.run(arguments, stdout=out, stderr=subprocess.PIPE, check=False)
    assert ran.returncode == 2 and b"File too large" in ran.stderr
