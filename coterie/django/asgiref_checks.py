"""The system check for an asgiref that can't keep calls apart."""

from __future__ import annotations

import re
from typing import Any, Final

import asgiref
from django.core import checks

_FIRST_WITH_CONTEXTS: Final = (3, 8)  # earlier versions keep Django's state for each thread, and not in context variables


def check_version(**_: Any) -> list[checks.CheckMessage]:
    """Warn if calls would inherit each other's language."""
    version = tuple(map(int, re.findall(r"\d+", asgiref.__version__)))
    if version >= _FIRST_WITH_CONTEXTS:
        return []
    text = f"With asgiref {asgiref.__version__}, a call inherits the language and time zone that an earlier call has activated."
    return [checks.Warning(text, hint="Install asgiref 3.8.1 or later.", id="coterie.W105")]
