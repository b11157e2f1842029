"""Runs small methods through each failure, on the real instances, turns and rules.

`grammar`, `path_grammar` and `waiting_grammar` list the programs. `world` runs one with a virtual clock, and `oracle` judges its attempts.
`waiting_world` adds sleeps and signals. `adopted` continues the messages that `earlier_engines` has left half done under version 0.11.0.
It leaves out named actors, threads, Raft and the lengths of pauses.
"""
