"""The earlier entry points of `tasks.children.guard` and `child.main`."""
