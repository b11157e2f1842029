"""A block that a finalizer ends changes no context."""

import asyncio
import contextvars

from coterie.actors import pending_publishes as told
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


def test_a_dropped_call_that_collects_publishes_ends_without_an_error():
    async def call():
        with told.TellCollector():
            await asyncio.sleep(0)

    dropped, unrelated = call(), told.TellCollector()
    contextvars.Context().run(dropped.send, None)
    with unrelated:
        dropped.close()  # as the garbage collector does
        assert told.current.get() is unrelated
