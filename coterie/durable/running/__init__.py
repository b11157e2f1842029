"""Runs the application's code: instances, and their threads or coroutines."""
