"""Maps, locks and jobs: one replicated state machine, which every node has."""
