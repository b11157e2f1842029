"""A block that a finalizer ends changes no context."""

import contextvars

from coterie.actors.host_process.contexts import BlockVariable


def test_the_value_of_a_dropped_block_expires_and_other_blocks_keep_theirs():
    variable = BlockVariable[str]("test")
    context = contextvars.Context()
    interrupted = variable.holding("dropped")
    context.run(interrupted.__enter__)
    assert context.run(variable.get) == "dropped"
    with variable.holding("unrelated"):
        del interrupted
        assert variable.get() == "unrelated"
    assert context.run(variable.get) is variable.get() is None
