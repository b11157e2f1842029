"""Runs a child's guard. Workers of 0.7.0 to 0.10.0 start this file by its path."""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[4] / "taskqueue" / "tasks" / "children" / "guard.py"), run_name="__main__")
