"""Finds the git commit of this code.

The build writes the commit to the file `COMMIT` beside this module. If there is no such file, the commit comes from the git clone.
"""

from __future__ import annotations

from pathlib import Path

LENGTH = 10


def commit() -> str:
    """Return the first characters of the commit's hash, or "" if it is unknown.

    Works without the `git` program.
    """
    here = Path(__file__).resolve()
    try:
        built = here.with_name("COMMIT")
        return built.read_text() if built.exists() else _checked_out(here.parent.parent)[:LENGTH]
    except OSError:
        return ""


def _checked_out(root: Path) -> str:
    git = root / ".git"
    if git.is_file():  # in a work tree or a submodule, `.git` is a file that contains the path
        git = root / git.read_text().removeprefix("gitdir:").strip()
    head = (git / "HEAD").read_text().strip()
    if not head.startswith("ref:"):
        return head
    ref = head.removeprefix("ref:").strip()
    common = git / "commondir"
    shared = git / common.read_text().strip() if common.exists() else git
    if (shared / ref).exists():
        return (shared / ref).read_text().strip()
    packed = (line.split() for line in (shared / "packed-refs").read_text().splitlines())
    return next((words[0] for words in packed if words[1:] == [ref]), "")
