"""The names and errors of users stay text in the logs of the adapters."""

import importlib
import logging

import pytest
from celery.utils.log import ColorFormatter
from kombu import Connection, Exchange


@pytest.mark.parametrize("formatter", [logging.Formatter(), ColorFormatter(use_color=False)])
@pytest.mark.parametrize("module", ["celery.chords", "celery.worker", "celery.callbacks", "django.servers", "django.commits"])
def test_messages_and_tracebacks_are_escaped(module, formatter, caplog):
    log = importlib.import_module(f"coterie.{module}").LOG
    log.error("%s has failed", "100%s\nERROR \x1b[2J", exc_info=ValueError("a\nERROR \x1b[2J"))
    (record,) = (each for each in caplog.records if each.name == log.name)
    assert formatter.format(record) == "100%s\\nERROR \\x1b[2J has failed\n    ValueError: a\n    ERROR \\x1b[2J"


def test_an_ordinary_record_keeps_its_template(cluster, caplog):
    with Connection("coterie://") as connection:
        connection.Producer().publish("text", exchange=Exchange("unbound"), routing_key="key")
    assert [each.args for each in caplog.records if "is dropped" in each.msg] == [("a message", "unbound", "key")]
