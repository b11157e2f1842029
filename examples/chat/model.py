"""Stand-ins for a language model and its tools. Like real ones, they are slow, and may answer differently each time."""

import asyncio
import json
import os
import random
import re
import time
from collections.abc import AsyncIterator

from pydantic_ai.messages import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

PAUSE = float(os.environ.get("CHAT_PAUSE", "0.2"))  # seconds for each word
VERDICTS = ("It depends.", "Ask me again tomorrow.", "I could not agree more.")


def search(query: str) -> str:
    time.sleep(PAUSE)
    return random.choice(VERDICTS)


def pay(to: str, euros: int, *, idempotency_key: str) -> str:
    """A real bank must get the key, and pay once for it. Return a refusal as text."""
    time.sleep(PAUSE)
    return f"Paid {euros} € to {to}."


async def plan(question: str) -> DeltaToolCall:
    await asyncio.sleep(PAUSE)
    if wish := re.match(r"pay (\d+) to (\w+)", question, re.IGNORECASE):
        return DeltaToolCall("pay", json.dumps({"to": wish[2], "euros": int(wish[1])}))
    return DeltaToolCall("search", json.dumps({"query": question}))


async def generate(question: str, found: str) -> AsyncIterator[str]:
    for word in f"Process {os.getpid()} has read “{question}”. {found}".split():
        await asyncio.sleep(PAUSE)
        yield word


async def respond(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    parts = [part for message in messages for part in message.parts]
    question = next(str(part.content) for part in reversed(parts) if isinstance(part, UserPromptPart))
    if isinstance(parts[-1], ToolReturnPart):
        space = ""
        async for word in generate(question, str(parts[-1].content)):
            yield space + word
            space = " "
    elif question.startswith(("Approved.", "Declined.")):
        yield "Noted. Anything else?"
    else:
        yield {0: await plan(question)}


MODEL = FunctionModel(stream_function=respond)  # pydantic-ai's model for tests. Put the name of a real one here
