"""Runs small methods through each failure, on the real instances, turns and rules.

`grammar` lists the programs, `world` runs one with a virtual clock, and `oracle` judges its attempts.
That is for `finish=True`. `strict_grammar` and `strict_oracle` do the same for `strict=True`.
`waiting_grammar` and `waiting_world` add sleeps and signals.
It leaves out named actors, threads, Raft and the lengths of pauses.
"""
