"""A module that no other one imports."""

from .compat import task


@task
def found():
    return "found"
