"""The application's actors: their classes, calls, state, turns and addresses.

A `host` waits for the turn, and a `runner` then gives the `instance` a thread or a coroutine. `turn` decides what is handled and stored.
One `engine` keeps the time for all of them. On the other side, an `address` passes each message to the `mailer`.
"""
