"""A copy of the repository in which the manual's commands run under names of their own."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[3]
PROCEDURE: Final = re.compile(r"^<!-- not run: `make containers` runs it as ([\w-]+) -->\n```console\n(.*?)^```", re.M | re.S)
# The shop's image, projects and volumes in a command, but not the paths `deploy/shop` and `shop.backup`.
NAME: Final = re.compile(r"(?<= )shop(?![./])")
COMPOSE_FILES: Final = ("deploy/compose.yaml", "deploy/shop/compose.yaml", "deploy/shop/one-host.yaml")
PUBLISHED: Final = re.compile(r'(?<="127\.0\.0\.1:)\d+(?=:)')
# Appended to the tutorial's program. Each attempt leaves a line outside the cluster, and lasts long enough to meet a stop.
SLOW_MAIL: Final = """

import contextlib, pathlib, sys, time

@cluster.around_task
@contextlib.contextmanager
def slow_mail(run):
    with open("/mail/sent", "a") as mails:
        mails.write(f"{run.id} {pathlib.Path(sys.argv[0]).name}\\n")
    time.sleep(3)
    yield
"""


class Failed(Exception):
    """A command has failed, or a promise of the manual is broken."""


def procedures() -> dict[str, list[str]]:
    """Return the commands of each marked block of the manual, by its name."""
    found = (match for page in sorted((ROOT / "docs").rglob("*.md")) for match in PROCEDURE.findall(page.read_text()))
    return {name: re.findall(r"^\$ (.*)", text, re.M) for name, text in found}


class Stage:
    """Everything that it makes on the engine has a name or a label with `prefix`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.prefix = f"coterie-test-{secrets.token_hex(4)}"
        self.ports: dict[int, int] = {}  # by the port in the manual
        self.unused = set(procedures())
        # The user's variables could point Compose at the user's own project.
        self._variables = {name: value for name, value in os.environ.items() if not name.startswith(("COMPOSE_", "COTERIE_"))}
        self._exports: list[str] = []
        self._customers: subprocess.Popen[str] | None = None

    def open(self) -> None:
        """Copy the files, build the shop's image, and start the customers."""
        wanted = re.findall(r"^!([^.].*)", (ROOT / "deploy/shop/Dockerfile.dockerignore").read_text(), re.M)
        for path in ("deploy", *wanted):
            if (ROOT / path).is_dir():
                shutil.copytree(ROOT / path, self.directory / path, ignore=shutil.ignore_patterns("__pycache__", ".env"))
            else:
                shutil.copy(ROOT / path, self.directory / path)
        self._append("examples/tutorial/app.py", SLOW_MAIL)
        for file in ("deploy/Dockerfile", "deploy/shop/Dockerfile"):
            self._append(file, f"LABEL {self.prefix}=true\n")
        self.shell("docker build -f deploy/shop/Dockerfile -t shop .")

        name = f"{self.prefix}-customers"
        options = ["--interactive", "--name", name, "--network", "host", "--user", "0", "--volume", "/mail"]
        program = Path(__file__).with_name("customers.py").read_text()
        command = ["docker", "run", *options, f"{self.prefix}-shop", "python", "-c", program]
        self._customers = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

        texts = {file: (ROOT / file).read_text() for file in COMPOSE_FILES}
        published = [int(port) for text in texts.values() for port in PUBLISHED.findall(text)]
        self.ports = dict(zip(published, self.customers("free_ports", len(published)), strict=True))
        for file, original in texts.items():
            text = re.sub(r"^(name: | +image: )", rf"\g<1>{self.prefix}-", original, flags=re.M)
            text = PUBLISHED.sub(lambda port: str(self.ports[int(port[0])]), text)
            text = text.replace("\n  init: true", f'\n  volumes_from: ["container:{name}"]\n  init: true')
            (self.directory / file).write_text(text)

    def close(self) -> None:
        if self._customers is not None:
            self._customers.kill()
            self._customers.communicate()
        self._remove("container", f"label={self.prefix}", "--force", "--volumes")
        self._remove("volume", f"name={self.prefix}")
        self._remove("network", f"name={self.prefix}")
        self._remove("image", f"label={self.prefix}", "--force")

    def customers(self, method: str, *arguments: object) -> Any:
        """Call a method of `Customers` in its container."""
        assert self._customers and self._customers.stdin and self._customers.stdout
        print(json.dumps([method, *arguments]), file=self._customers.stdin, flush=True)
        if not (answer := self._customers.stdout.readline()):
            raise Failed("the container of the customers has ended")
        return json.loads(answer)

    def new_release(self) -> None:
        """Make the next build give another image, without installing the packages again."""
        self._append("deploy/shop/Dockerfile", f"LABEL release={secrets.token_hex(4)}\n")

    def follow(self, *names: str, service: str = "a") -> None:
        """Run procedures of the manual, with `service` in place of `a`."""
        for name in names:
            self.unused.discard(name)
            for command in procedures()[name]:
                if command.startswith("export "):
                    self._exports.append(command)
                else:
                    self.shell(re.sub(r"(?<= )a\b", service, command))

    def shell(self, command: str) -> str:
        """Run a command as the manual would write it, and return its output."""
        script = "\n".join([*self._exports, NAME.sub(f"{self.prefix}-shop", command)])
        ran = subprocess.run(
            ["sh", "-ec", script],
            cwd=self.directory,
            env=self._variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if ran.returncode:
            raise Failed(f"`{command}` exited with {ran.returncode}:\n{ran.stdout[-3000:]}{ran.stderr[-3000:]}")
        return ran.stdout

    def print_logs(self) -> None:
        for container in self._list("container", f"label={self.prefix}"):
            subprocess.run(["docker", "inspect", "--format", "-- {{.Name}} is {{.State.Status}}", container], check=False)
            subprocess.run(["docker", "logs", "--tail", "25", container], check=False)

    def _append(self, path: str, text: str) -> None:
        with (self.directory / path).open("a") as file:
            file.write(text)

    def _list(self, kind: str, condition: str) -> list[str]:
        stopped_too = ["--all"] if kind == "container" else []
        listed = subprocess.check_output(["docker", kind, "ls", "--quiet", *stopped_too, "--filter", condition], text=True)
        return list(dict.fromkeys(listed.split()))

    def _remove(self, kind: str, condition: str, *options: str) -> None:
        if found := self._list(kind, condition):
            subprocess.run(["docker", kind, "rm", *options, *found], stdout=subprocess.DEVNULL, check=False)
