"""A stand-in for a language model. Like a real one, it is slow, and may answer differently each time."""

import asyncio
import os
import random
from collections.abc import AsyncIterator

PAUSE = float(os.environ.get("CHAT_PAUSE", "0.2"))  # seconds for each word
VERDICTS = ("It depends.", "Ask me again tomorrow.", "I could not agree more.")


async def generate(question: str) -> AsyncIterator[str]:
    for word in f"Process {os.getpid()} has read “{question}”. {random.choice(VERDICTS)}".split():
        await asyncio.sleep(PAUSE)
        yield word
