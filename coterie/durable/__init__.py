"""The application's actors: their classes, calls, state, turns and addresses.

A `host` waits for the turn. `turns` then decides what is handled and stored, and `running` calls the instance, which uses `call`.
`caller` is the other side, which sends messages. The page on the architecture has a glossary.
"""
