"""An app that `test_django.py` copies into a new project, under the name `shop`."""
