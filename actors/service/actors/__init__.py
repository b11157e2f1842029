"""Classes of which the cluster runs one instance, and their addresses.

`host` waits for the turn, `runner` gives the `instance` its thread, and `turn` decides what is handled and stored.
"""
