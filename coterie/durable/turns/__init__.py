"""Decides which message runs next, and which effects are stored when. Pure code."""
