"""Stands for a payment provider. It keeps its charges in a file, which all processes share."""

import hashlib
import os
import sqlite3
from contextlib import closing


def _execute(statement: str, *values: object) -> list[tuple[str, int]]:
    with closing(sqlite3.connect(os.environ.get("BANK_FILE", "subscriptions-bank.db"), timeout=30)) as bank, bank:
        bank.execute("create table if not exists charges (key primary key, customer, cents)")
        return bank.execute(statement, values).fetchall()


def charge(customer: str, cents: int, *, idempotency_key: str) -> str:
    """Charge once for each key, and return the receipt."""
    _execute("insert or ignore into charges values (?, ?, ?)", idempotency_key, customer, cents)
    return f"receipt-{hashlib.sha256(idempotency_key.encode()).hexdigest()[:32]}"


def charges() -> list[tuple[str, int]]:
    return _execute("select customer, cents from charges order by customer")
