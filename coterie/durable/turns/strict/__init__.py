"""The rules of `strict=True`. Pure code.

`waits` is the state machine of one attempt. `cursor` replays the path of the earlier attempts, and `names` identifies each wait in it.
`allowance` has the limits, and `idling` decides when a call that only waits leaves its process.
"""
