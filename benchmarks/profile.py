"""Shows how much processor time each thread of every node uses.

python -m benchmarks.profile raft|publish [any option of that benchmark]
"""

from __future__ import annotations

import argparse
import subprocess
import sys

MODULES = {"raft": "benchmarks.raft_alone", "publish": "benchmarks.publish", "publish-many": "benchmarks.publish_many"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=MODULES)
    parser.add_argument("--levels", default="1024")
    options, rest = parser.parse_known_args()
    command = [sys.executable, "-m", MODULES[options.system], "--levels", options.levels, "--profile", "threads", *rest]
    sys.exit(subprocess.call(command))


if __name__ == "__main__":
    main()
