"""The components of a node, one package for each.

In each package, a pure core makes the decisions and an actor carries them out.
"""
