"""Runs `tasks/children/guard.py` for a worker of an earlier version."""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[2] / "tasks" / "children" / "guard.py"), run_name="__main__")
