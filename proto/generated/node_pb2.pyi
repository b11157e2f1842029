from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Failure(_message.Message):
    __slots__ = ("kind", "text", "leader_id", "leader_addr", "topic", "first_seq", "last_seq", "index", "missing", "reason")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    LEADER_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_ADDR_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEQ_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQ_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    kind: str
    text: str
    leader_id: str
    leader_addr: str
    topic: str
    first_seq: int
    last_seq: int
    index: int
    missing: _containers.RepeatedScalarFieldContainer[str]
    reason: str
    def __init__(self, kind: _Optional[str] = ..., text: _Optional[str] = ..., leader_id: _Optional[str] = ..., leader_addr: _Optional[str] = ..., topic: _Optional[str] = ..., first_seq: _Optional[int] = ..., last_seq: _Optional[int] = ..., index: _Optional[int] = ..., missing: _Optional[_Iterable[str]] = ..., reason: _Optional[str] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("op", "data")
    OP_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    op: str
    data: bytes
    def __init__(self, op: _Optional[str] = ..., data: _Optional[bytes] = ...) -> None: ...

class ReadReply(_message.Message):
    __slots__ = ("data", "failure")
    DATA_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    failure: Failure
    def __init__(self, data: _Optional[bytes] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class ReadIndexRequest(_message.Message):
    __slots__ = ("lease", "topic", "renews", "processes")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    RENEWS_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    lease: bool
    topic: str
    renews: str
    processes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, lease: _Optional[bool] = ..., topic: _Optional[str] = ..., renews: _Optional[str] = ..., processes: _Optional[_Iterable[str]] = ...) -> None: ...

class ReadIndexReply(_message.Message):
    __slots__ = ("commands", "by_lease", "failure", "topic", "renews_clients")
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    BY_LEASE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    RENEWS_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    commands: int
    by_lease: bool
    failure: Failure
    topic: str
    renews_clients: bool
    def __init__(self, commands: _Optional[int] = ..., by_lease: _Optional[bool] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., topic: _Optional[str] = ..., renews_clients: _Optional[bool] = ...) -> None: ...

class TransferRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class TransferReply(_message.Message):
    __slots__ = ("failure",)
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    failure: Failure
    def __init__(self, failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class ChangeTopicsRequest(_message.Message):
    __slots__ = ("delete", "pattern", "records", "bytes", "age", "settings")
    DELETE_FIELD_NUMBER: _ClassVar[int]
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    AGE_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    delete: _containers.RepeatedScalarFieldContainer[str]
    pattern: str
    records: int
    bytes: int
    age: float
    settings: bytes
    def __init__(self, delete: _Optional[_Iterable[str]] = ..., pattern: _Optional[str] = ..., records: _Optional[int] = ..., bytes: _Optional[int] = ..., age: _Optional[float] = ..., settings: _Optional[bytes] = ...) -> None: ...

class ChangeTopicsReply(_message.Message):
    __slots__ = ("failure", "settings", "applied")
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    failure: Failure
    settings: bytes
    applied: int
    def __init__(self, failure: _Optional[_Union[Failure, _Mapping]] = ..., settings: _Optional[bytes] = ..., applied: _Optional[int] = ...) -> None: ...

class ForwardRequest(_message.Message):
    __slots__ = ("id", "batch", "trace")
    ID_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    id: int
    batch: bytes
    trace: str
    def __init__(self, id: _Optional[int] = ..., batch: _Optional[bytes] = ..., trace: _Optional[str] = ...) -> None: ...

class ForwardReply(_message.Message):
    __slots__ = ("id", "ok", "payload", "failure")
    ID_FIELD_NUMBER: _ClassVar[int]
    OK_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    id: int
    ok: bool
    payload: bytes
    failure: Failure
    def __init__(self, id: _Optional[int] = ..., ok: _Optional[bool] = ..., payload: _Optional[bytes] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class TopicAck(_message.Message):
    __slots__ = ("topic", "seq")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    topic: str
    seq: int
    def __init__(self, topic: _Optional[str] = ..., seq: _Optional[int] = ...) -> None: ...

class AckBatch(_message.Message):
    __slots__ = ("node_id", "announce", "acks", "reads", "handler")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    HANDLER_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    announce: bool
    acks: _containers.RepeatedCompositeFieldContainer[TopicAck]
    reads: int
    handler: HandlerReport
    def __init__(self, node_id: _Optional[str] = ..., announce: _Optional[bool] = ..., acks: _Optional[_Iterable[_Union[TopicAck, _Mapping]]] = ..., reads: _Optional[int] = ..., handler: _Optional[_Union[HandlerReport, _Mapping]] = ...) -> None: ...

class HandlerReport(_message.Message):
    __slots__ = ("troubles",)
    TROUBLES_FIELD_NUMBER: _ClassVar[int]
    troubles: _containers.RepeatedCompositeFieldContainer[HandlerTrouble]
    def __init__(self, troubles: _Optional[_Iterable[_Union[HandlerTrouble, _Mapping]]] = ...) -> None: ...

class HandlerTrouble(_message.Message):
    __slots__ = ("topic", "errors", "error", "stuck")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    STUCK_FIELD_NUMBER: _ClassVar[int]
    topic: str
    errors: int
    error: str
    stuck: bool
    def __init__(self, topic: _Optional[str] = ..., errors: _Optional[int] = ..., error: _Optional[str] = ..., stuck: _Optional[bool] = ...) -> None: ...

class AcksDone(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TopicCursor(_message.Message):
    __slots__ = ("topic", "next_seq")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NEXT_SEQ_FIELD_NUMBER: _ClassVar[int]
    topic: str
    next_seq: int
    def __init__(self, topic: _Optional[str] = ..., next_seq: _Optional[int] = ...) -> None: ...

class FollowRequest(_message.Message):
    __slots__ = ("node_id", "cursors")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    cursors: _containers.RepeatedCompositeFieldContainer[TopicCursor]
    def __init__(self, node_id: _Optional[str] = ..., cursors: _Optional[_Iterable[_Union[TopicCursor, _Mapping]]] = ...) -> None: ...

class FollowBatch(_message.Message):
    __slots__ = ("topic", "first_seq", "count", "index", "data")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEQ_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    topic: str
    first_seq: int
    count: int
    index: int
    data: bytes
    def __init__(self, topic: _Optional[str] = ..., first_seq: _Optional[int] = ..., count: _Optional[int] = ..., index: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class FollowBatches(_message.Message):
    __slots__ = ("batches", "horizon")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    HORIZON_FIELD_NUMBER: _ClassVar[int]
    batches: _containers.RepeatedCompositeFieldContainer[FollowBatch]
    horizon: int
    def __init__(self, batches: _Optional[_Iterable[_Union[FollowBatch, _Mapping]]] = ..., horizon: _Optional[int] = ...) -> None: ...

class HandlerPositions(_message.Message):
    __slots__ = ("node_id", "cursors", "known")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    cursors: _containers.RepeatedCompositeFieldContainer[TopicCursor]
    known: bool
    def __init__(self, node_id: _Optional[str] = ..., cursors: _Optional[_Iterable[_Union[TopicCursor, _Mapping]]] = ..., known: _Optional[bool] = ...) -> None: ...

class PositionsKept(_message.Message):
    __slots__ = ("first",)
    FIRST_FIELD_NUMBER: _ClassVar[int]
    first: bool
    def __init__(self, first: _Optional[bool] = ...) -> None: ...

class PositionsRequest(_message.Message):
    __slots__ = ("node_id", "ends")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    ends: bool
    def __init__(self, node_id: _Optional[str] = ..., ends: _Optional[bool] = ...) -> None: ...

class ShortfallRequest(_message.Message):
    __slots__ = ("cursors",)
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    cursors: _containers.RepeatedCompositeFieldContainer[TopicCursor]
    def __init__(self, cursors: _Optional[_Iterable[_Union[TopicCursor, _Mapping]]] = ...) -> None: ...

class ShortfallReply(_message.Message):
    __slots__ = ("missing", "unreadable")
    MISSING_FIELD_NUMBER: _ClassVar[int]
    UNREADABLE_FIELD_NUMBER: _ClassVar[int]
    missing: int
    unreadable: bool
    def __init__(self, missing: _Optional[int] = ..., unreadable: _Optional[bool] = ...) -> None: ...

class WarningReport(_message.Message):
    __slots__ = ("node_id", "warnings", "failed", "records")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    failed: bool
    records: _containers.RepeatedCompositeFieldContainer[WarningRecord]
    def __init__(self, node_id: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ..., failed: _Optional[bool] = ..., records: _Optional[_Iterable[_Union[WarningRecord, _Mapping]]] = ...) -> None: ...

class WarningRecord(_message.Message):
    __slots__ = ("code", "scope", "severity", "text", "detail", "reporter", "stands_for")
    CODE_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    REPORTER_FIELD_NUMBER: _ClassVar[int]
    STANDS_FOR_FIELD_NUMBER: _ClassVar[int]
    code: str
    scope: str
    severity: str
    text: str
    detail: str
    reporter: str
    stands_for: int
    def __init__(self, code: _Optional[str] = ..., scope: _Optional[str] = ..., severity: _Optional[str] = ..., text: _Optional[str] = ..., detail: _Optional[str] = ..., reporter: _Optional[str] = ..., stands_for: _Optional[int] = ...) -> None: ...

class WarningsTaken(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CallBackRequest(_message.Message):
    __slots__ = ("node_id", "raft_addr", "grpc_addr")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    RAFT_ADDR_FIELD_NUMBER: _ClassVar[int]
    GRPC_ADDR_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    raft_addr: str
    grpc_addr: str
    def __init__(self, node_id: _Optional[str] = ..., raft_addr: _Optional[str] = ..., grpc_addr: _Optional[str] = ...) -> None: ...

class CallBackReply(_message.Message):
    __slots__ = ("closed", "suspect")
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    closed: _containers.RepeatedScalarFieldContainer[str]
    suspect: bool
    def __init__(self, closed: _Optional[_Iterable[str]] = ..., suspect: _Optional[bool] = ...) -> None: ...

class ClockRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClockReply(_message.Message):
    __slots__ = ("time",)
    TIME_FIELD_NUMBER: _ClassVar[int]
    time: float
    def __init__(self, time: _Optional[float] = ...) -> None: ...

class HandlerStateRequest(_message.Message):
    __slots__ = ("at_least", "topic")
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    at_least: int
    topic: str
    def __init__(self, at_least: _Optional[int] = ..., topic: _Optional[str] = ...) -> None: ...

class HandlerStatePart(_message.Message):
    __slots__ = ("index", "log_index", "blocks", "size", "block", "topic")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    index: int
    log_index: int
    blocks: int
    size: int
    block: bytes
    topic: str
    def __init__(self, index: _Optional[int] = ..., log_index: _Optional[int] = ..., blocks: _Optional[int] = ..., size: _Optional[int] = ..., block: _Optional[bytes] = ..., topic: _Optional[str] = ...) -> None: ...

class StateRequest(_message.Message):
    __slots__ = ("node_id", "at_least")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    at_least: int
    def __init__(self, node_id: _Optional[str] = ..., at_least: _Optional[int] = ...) -> None: ...

class StatePart(_message.Message):
    __slots__ = ("reach", "end", "piece")
    REACH_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PIECE_FIELD_NUMBER: _ClassVar[int]
    reach: StateReach
    end: StateEnd
    piece: bytes
    def __init__(self, reach: _Optional[_Union[StateReach, _Mapping]] = ..., end: _Optional[_Union[StateEnd, _Mapping]] = ..., piece: _Optional[bytes] = ...) -> None: ...

class StateReach(_message.Message):
    __slots__ = ("applied", "empty")
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    applied: int
    empty: bool
    def __init__(self, applied: _Optional[int] = ..., empty: _Optional[bool] = ...) -> None: ...

class StateEnd(_message.Message):
    __slots__ = ("index", "term", "configuration_index", "configuration", "size")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_INDEX_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    configuration_index: int
    configuration: bytes
    size: int
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., configuration_index: _Optional[int] = ..., configuration: _Optional[bytes] = ..., size: _Optional[int] = ...) -> None: ...
