"""A node's log records wait until a process of the service can take them."""

import logging

from coterie.node.ipc.telemetry import LogForwarder


def test_waiting_records_need_no_further_record_to_reach_a_process():
    forwarder, attached, sent = LogForwarder(logging.NullHandler()), [], []
    forwarder.start(lambda record: bool(attached) and not sent.append(record))
    forwarder.handle(logging.makeLogRecord({"msg": "the last node was killed"}))
    assert sent == []
    attached.append("a process")
    forwarder.flush()
    assert [record.fields["msg"] for record in sent] == ["the last node was killed"]
