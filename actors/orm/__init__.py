"""Django's connections and query threads, for the code of the application.

Handlers and callbacks need them too, so this package lies below `service`. It does nothing unless the application has imported Django.
"""
