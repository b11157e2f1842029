"""`make proto`: generates the message classes from the .proto files.

It generates no service stubs, because our servers and clients also use JSON on the same methods.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Generated code needs a protobuf runtime at least as new as its generator, so this must not be newer than the lower bound in pyproject.toml.
GENERATOR = "grpcio-tools==1.86.1"
ENVIRONMENT = ROOT / "build" / GENERATOR.replace("==", "-")
FILES = ("client.proto", "cluster.proto", "node.proto")
HERE = ROOT / "proto" / "generated"


def generator() -> Path:
    """Return the interpreter of an environment with the generator. The first call creates it. Raises CalledProcessError if that fails."""
    python = ENVIRONMENT / "bin" / "python"
    if python.exists() and _run([str(python), "-c", "import grpc_tools"], check=False).returncode == 0:
        return python
    _run([sys.executable, "-m", "venv", "--clear", str(ENVIRONMENT)])
    _run([str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", GENERATOR])
    return python


def generate(into: Path) -> list[Path]:
    """Generate all modules into `into`. Returns the files."""
    python = generator()
    with tempfile.TemporaryDirectory() as temporary:
        tree = Path(temporary)
        (tree / "in" / "coterie").mkdir(parents=True)
        (tree / "in" / "coterie" / "proto").symlink_to(ROOT / "proto")
        (tree / "out").mkdir()
        # Full names, because protobuf's file names are global in a process, and the application may have a node.proto too.
        names = [f"coterie/proto/{name}" for name in FILES]
        out = tree / "out"
        _run([str(python), "-m", "grpc_tools.protoc", "-I", str(tree / "in"), f"--python_out={out}", f"--pyi_out={out}", *names])
        written = [into / path.name for path in sorted((out / "coterie" / "proto").iterdir())]
        for path in written:
            path.write_text((out / "coterie" / "proto" / path.name).read_text())
    return written


def _run(command: list[str], check: bool = True) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, check=check, capture_output=True, text=True)


if __name__ == "__main__":
    try:
        for path in generate(HERE):
            print(path.relative_to(ROOT))
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error}\n{error.stderr}")
