"""Turns the messages, calls, states and errors of actors into bytes, and back."""
