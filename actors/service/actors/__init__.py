"""The application's actors: their classes, calls, state, turns and addresses.

A `host` waits for the turn. `turns` then decides what is handled and stored, and `running` calls the instance, which uses `inside`.
`calling` is the other side, which sends messages. The page on the architecture has a glossary.
"""
