"""Stand-ins for a language model and its tool. Like real ones, they are slow, and may answer differently each time."""

import asyncio
import os
import random
import time
from collections.abc import AsyncIterator

PAUSE = float(os.environ.get("CHAT_PAUSE", "0.2"))  # seconds for each word
VERDICTS = ("It depends.", "Ask me again tomorrow.", "I could not agree more.")


async def plan(question: str) -> str:
    """Return the query for which the model wants to search."""
    await asyncio.sleep(PAUSE)
    return question


def search(query: str) -> str:
    time.sleep(PAUSE)
    return random.choice(VERDICTS)


async def generate(question: str, found: str) -> AsyncIterator[str]:
    for word in f"Process {os.getpid()} has read “{question}”. {found}".split():
        await asyncio.sleep(PAUSE)
        yield word
