"""Runs small methods with `finish=True` through each failure, on the real instances, turns and rules.

`grammar` lists the programs, `world` runs one with a virtual clock, and `oracle` judges its attempts.
It leaves out named actors, threads, Raft and the lengths of pauses.
"""
