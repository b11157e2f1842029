"""A worker that imports this module gets no answer when it first asks for a lease."""

import time

from coterie.queues import Message

_confirm = Message.confirm


def _unanswered(self, timeout):
    Message.confirm = _confirm
    time.sleep(timeout)
    return False


Message.confirm = _unanswered
