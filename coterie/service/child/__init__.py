"""The program of a child process, which `tasks.children` starts.

It imports the whole application, so it stands above the decorators.
"""
