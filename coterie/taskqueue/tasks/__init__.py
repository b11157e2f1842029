"""Tasks as the application defines, enqueues, follows and runs them.

`task` has the definition. `runs` gets attempts from the cluster, and `invocation` calls the function.
Jobs use `invocation` and `children` too, so this package stands above `jobs`.
"""
