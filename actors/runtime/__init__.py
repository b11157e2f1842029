"""The actor runtime: actors, references, futures and durations."""

from coterie.actors.runtime.actor import LATER, MAX_RESTARTS, Actor, Crash, Message, Ref
from coterie.actors.runtime.futures import LightFuture, WhenDone, gather, run_in_thread

__all__ = ["LATER", "MAX_RESTARTS", "Actor", "Crash", "LightFuture", "Message", "Ref", "WhenDone", "gather", "run_in_thread"]
