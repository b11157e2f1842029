"""Adds the git commit to what is built, so that an installed package can say which one it is. All else is in pyproject.toml."""

import runpy
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

ROOT = Path(__file__).resolve().parent

# Git without symbolic links, and some tools that unpack archives, write a small file in place of each link.
if missing := [name for name in ("actors", "proto", "transport") if not (ROOT / "coterie" / name).is_dir()]:
    raise SystemExit(
        f"coterie/{missing[0]} must be a symbolic link to ../{missing[0]}, or the package would lack that folder; "
        "clone with `git clone -c core.symlinks=true`, and on Windows do that inside WSL"
    )


def write_commit(tree: str) -> None:
    commit = runpy.run_path(str(ROOT / "coterie" / "commit.py"))["commit"]
    Path(tree, "coterie", "COMMIT").write_text(commit())


class Build(build_py):
    def run(self) -> None:
        super().run()
        if not self.editable_mode:  # that one runs from the clone
            write_commit(self.build_lib)


class Source(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        write_commit(base_dir)


setup(cmdclass={"build_py": Build, "sdist": Source})
