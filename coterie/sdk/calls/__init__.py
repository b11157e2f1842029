"""The parts that all features need to run the application's code.

`core` has the life of an execution, from its grant to its one ending. `places` and `loop` have the threads and the event loop.
`hooks` surround a call, and `shutdown` gives it its grace period. `signatures`, `annotations` and `wrappers` inspect functions.
"""
