"""Today's rules for tasks in the shared state. They never ask for a version.

    delayed ──► waiting ──► running ──► succeeded, failed or cancelled
       ▲           ▲           │
       └───────────┴───────────┘ another attempt

The state machine itself assigns tasks to the free slots of processes. So a task starts with the commit that enqueues it, and no process
races for a claim. Begin with `table`, which has the commands, and `attempts`, which decides what follows each attempt.
"""
