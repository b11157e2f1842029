"""The files by which a worker of 0.3.0 to 0.6.0 starts a child process.

Such a worker still runs while its package is upgraded in place, and its next child gets the new files.
"""
