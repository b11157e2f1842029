"""Run the commands of a page in a shell, in order.

Servers run in the background.

As root, the page has its own network and process namespaces: the tutorial's ports are free,
and everything that the page leaves running ends with it.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Final

from tests.support.waiting import eventually

ROOT: Final = Path(__file__).parents[2]
END: Final = "\x01end of command"
COMMAND_TIMEOUT: Final = 90.0
START_TIMEOUT: Final = 30.0

# commands that keep running in the foreground, and what they print when they are ready
SERVERS: Final = re.compile(
    r"^(?:\w+=\S+ )*(?:(?:coterie|clusterctl) run|uvicorn|python -m uvicorn|python -m examples\.(?:three_node_service|leader_job))\b(?!.* &( |$))"
)
READY_LINE: Final = re.compile(r"; SIGTERM or Ctrl|READY|[Rr]unning on|listening")


def may_unshare() -> bool:
    return os.geteuid() == 0 and shutil.which("unshare") is not None and shutil.which("ip") is not None


class Shell:
    """bash in `directory`, with this environment's commands but not its variables."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._servers = 0
        self._lines: list[str] = []
        self._changed = threading.Condition()
        inside = "exec bash --norc --noprofile"
        words = ["bash", "-c", inside]
        if may_unshare():
            words = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", f"ip link set lo up; {inside}"]
        environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            "LANG": "C.UTF-8",
        }
        self._bash = subprocess.Popen(
            words,
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def run(self, command: str) -> tuple[int, list[str]]:
        """Run a command; return its exit code and the printed lines."""
        with self._changed:
            self._lines.clear()
        self._send(f"{{ {command}\n}} </dev/null; ended=$?; echo; echo '{END}' $ended")
        with self._changed:
            ended = self._changed.wait_for(lambda: self._through_end() or self._bash.poll() is not None, COMMAND_TIMEOUT)
            lines = self._through_end() or list(self._lines)
        assert ended, f"$ {command}\ndid not end within {COMMAND_TIMEOUT} s and printed:\n" + "\n".join(lines)
        assert lines, f"$ {command}\nended the shell"
        printed = lines[:-1]
        while printed and not printed[-1].strip():
            printed.pop()
        return int(lines[-1].rpartition(" ")[2]), printed

    def serve(self, command: str) -> None:
        """Start a command in the background, and wait until it prints that it is ready."""
        self._servers += 1
        log = self.directory / f"server-{self._servers}.log"
        log.touch()
        mark = f"ended-{self._servers}"
        self._send(f"({command}\necho '{mark}' $?) >{log} 2>&1 </dev/null &")
        eventually(
            lambda: READY_LINE.search(log.read_text()) or mark in log.read_text(),
            f"{command} prints that it is ready",
            within=START_TIMEOUT,
        )
        assert READY_LINE.search(log.read_text()), f"$ {command}\n{log.read_text()}"

    def logs(self) -> str:
        """Return the last lines of each server's output."""
        return "\n".join(
            f"-- {log.name}\n" + "\n".join(log.read_text().splitlines()[-25:]) for log in sorted(self.directory.glob("server-*.log"))
        )

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)  # also the servers
        self._bash.wait(10)
        self._reader.join(10)
        for stream in (self._bash.stdin, self._bash.stdout):
            assert stream is not None
            stream.close()

    def _send(self, line: str) -> None:
        assert self._bash.stdin is not None
        self._bash.stdin.write(line + "\n")
        self._bash.stdin.flush()

    def _through_end(self) -> list[str]:
        """Return the lines up to `END`, or none. A notice of a killed job may follow it."""
        count = next((number for number, line in enumerate(self._lines, 1) if line.startswith(END)), 0)
        return self._lines[:count]

    def _read(self) -> None:
        assert self._bash.stdout is not None
        for line in self._bash.stdout:
            with self._changed:
                self._lines.append(line.rstrip("\n"))
                self._changed.notify_all()
        with self._changed:
            self._changed.notify_all()
