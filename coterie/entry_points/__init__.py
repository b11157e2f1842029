"""The modules that other libraries load because coterie is installed.

Programs that never use coterie load them too. So they only register names, and import an adapter when it is used.
"""
