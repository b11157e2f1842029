"""Creates the environment of `make lowest`, with the lowest versions that we allow.

It takes all other packages from the environment that runs this module. It has its own interpreter and scripts,
so that child processes get the same versions, whatever variables a test gives them.
That interpreter is the system's if it is an earlier patch release, such as Debian 12's Python 3.11.2.
"""

from __future__ import annotations

import platform
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).resolve().parent.parent
EXTRAS = ("celery", "gocluster", "s3")  # not `otlp`, which would raise the version of OpenTelemetry's SDK
SYSTEM_PYTHON = Path("/usr/bin/python3")
# These packages come from the other environment, but need more on an older Python: redis needs async-timeout before 3.11.3.
WITH_BACKPORTS = ("redis",)


def lowest_versions() -> dict[str, Version]:
    """Return the lowest version of each dependency on this platform."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + [line for extra in EXTRAS for line in project["optional-dependencies"][extra]]
    versions: dict[str, Version] = {}
    for needed in map(Requirement, lines):
        if needed.marker is not None and not needed.marker.evaluate():
            continue
        bounds = [Version(each.version) for each in needed.specifier if each.operator == ">="]
        if not bounds:
            sys.exit(f"{needed} has no lower bound; add one with >= in pyproject.toml")
        versions[needed.name] = max(*bounds, versions.get(needed.name, Version("0")))
    return versions


def lowest_python() -> Path:
    """Return the system's Python if it is older than this one, and can import this one's compiled packages."""
    if SYSTEM_PYTHON.exists():
        program = "import platform; print(platform.python_version())"
        printed = subprocess.run([SYSTEM_PYTHON, "-c", program], capture_output=True, text=True, check=False).stdout.strip()
        is_same_minor = printed.startswith(f"{sys.version_info.major}.{sys.version_info.minor}.")
        if is_same_minor and Version(printed) < Version(platform.python_version()):
            return SYSTEM_PYTHON
    return Path(sys.executable)


def create(folder: Path) -> None:
    """Create the environment in `folder`. Raises CalledProcessError if pip fails."""
    subprocess.run([lowest_python(), "-m", "venv", "--clear", "--without-pip", folder], check=True)
    python = folder / "bin" / "python"
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    (packages / "others.pth").write_text(f"{ROOT}\nimport site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    _copy_scripts(python)
    pins = [f"{name}=={version}" for name, version in lowest_versions().items()]
    print(*pins, flush=True)
    options = ["--quiet", "--disable-pip-version-check", "--no-warn-conflicts"]
    subprocess.run([python, "-m", "pip", "install", *options, *pins, *WITH_BACKPORTS], check=True)


def _copy_scripts(python: Path) -> None:
    """Put the commands of this environment beside `python`, which then runs them."""
    for script in Path(sysconfig.get_path("scripts")).iterdir():
        copy = python.with_name(script.name)
        if copy.exists() or not script.is_file():
            continue
        content = script.read_bytes()
        if content.startswith(b"#!") and b"python" in content.partition(b"\n")[0]:
            content = b"#!%b\n%b" % (bytes(python), content.partition(b"\n")[2])
        copy.write_bytes(content)
        copy.chmod(0o755)


if __name__ == "__main__":
    create(Path(sys.argv[1]).absolute())
