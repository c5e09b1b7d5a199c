"""Schema of the operations that send messages: publish, push, call, broadcast and batch."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any, Final

from msgspec import UNSET, Meta, Raw, Struct, UnsetType, structs
from msgspec.json import Decoder

from relay.admin.schema.base import (
    TEXT_LETTERS_MAX,
    Codec,
    Failed,
    InRealm,
    Label,
    Operation,
    Reply,
    Request,
    bytes_field,
    field,
    name,
    realm_field,
)
from relay.config.types import WHOLE_MAX
from relay.wire._masked_repr import masked_repr
from relay.wire.kinds import PRIORITY_LEVELS

YEAR_2001_MS: Final = 1_000_000_000_000
MANY_MAX: Final = 1000
"""The maximum number of channels in a broadcast, and of steps in a batch."""


class Content(Request, frozen=True, kw_only=True):
    """The content of a message: at most one of `body`, `text` and `data`."""

    body: Annotated[Any, field(1, "any JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(2, "the body as text instead")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(3, "the body as bytes instead; base64 in JSON")] = UNSET
    codec: Annotated[Codec, field(4, "codec of `data`")] = "raw"
    metadata: Annotated[dict[Label, str], field(5, "metadata for the receivers")] = {}
    ttl_ms: Annotated[int, field(6, "lifetime in ms; 0: no limit", ge=0, le=WHOLE_MAX)] = 0
    idempotency_key: Annotated[
        str,
        field(7, "deduplicates retries in queues, inboxes and histories: a repeated key stores nothing new"),
    ] = ""

    def redacted(self) -> Content:
        """Remove the body and metadata, for logging."""
        return structs.replace(self, body=UNSET, text=UNSET, data=UNSET, codec="raw", metadata={})


_Count = Annotated[bool, field(30, "wait for other nodes to count the receivers; false: they are reported as `unsure`")]


class Publish(Content, frozen=True, kw_only=True):
    """Request to publish a message to a channel's subscribers."""

    channel: Annotated[str, name(20, "the channel", required=True)]
    tags: Annotated[dict[Label, str], field(21, "tags that subscribers can filter on")] = {}
    conflation_key: Annotated[str, field(22, "a newer message with the same key replaces one that is still unsent")] = (
        ""
    )
    retained: Annotated[bool, field(23, "retain it as the channel's last value, which new subscribers can get")] = False
    skip_history: Annotated[bool, field(24, "deliver it without adding it to the channel's history")] = False
    count: _Count = True


class PlainPublish(Struct, forbid_unknown_fields=True):
    """The fields of ``Publish`` that a plain publication has. See ``relay.admin.rest.plain_publish``."""

    channel: Annotated[str, name(20, "the channel", required=True)]
    body: Any
    idempotency_key: str = ""
    count: bool = True
    realm: Annotated[str, realm_field(93)] = ""


class Published(InRealm, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a publish."""

    reached: Annotated[int, field(1, "number of sessions that it was sent to, which is no receipt")]
    offset: Annotated[int, field(2, "offset in the channel's history; absent: the channel keeps none")] = 0
    epoch: Annotated[str, field(3, "epoch of the history; offsets restart when it changes")] = ""
    repeated: Annotated[bool, field(4, "true: a duplicate of a message with the same `idempotency_key`")] = False
    unsure: Annotated[
        int, field(5, "number of nodes that were unreachable, did not answer, or were not asked to count")
    ] = 0


_DeliverAt = Annotated[
    int,
    field(
        27,
        "in queues and inboxes: earliest delivery, Unix time in ms",
        ge=0,
        le=WHOLE_MAX,
        # A smaller value would be in seconds, or a relative delay.
        extra_json_schema={"anyOf": [{"const": 0}, {"minimum": YEAR_2001_MS}]},
    ),
]
_Priority = Annotated[Annotated[int, Meta(ge=0, lt=PRIORITY_LEVELS)] | None, field(28, "0 is delivered first")]
_OrderingKey = Annotated[str, field(29, "messages with the same key are processed one at a time, in order")]


class Push(Content, frozen=True, kw_only=True):
    """Request to send a one-way message to a user, a device, a session, all sessions, a queue or a procedure."""

    name: Annotated[
        str, name(20, "message name that receivers see; without a target, the procedure to send it to", required=True)
    ]
    user: Annotated[str, name(21, "send it to all devices of this user")] = ""
    device: Annotated[str, field(22, "send it only to this device of the user")] = ""
    session: Annotated[str, field(23, "send it to this session, whatever `user` and `device` say")] = ""
    everybody: Annotated[bool, field(24, "send it to all sessions of the realm")] = False
    queue: Annotated[str, name(25, "enqueue it in this queue")] = ""
    level: Annotated[
        Annotated[int, Meta(ge=0, le=2)] | None,
        field(26, "QoS for a user: 0: connected sessions only; 1: the inbox; 2: the inbox, once per `idempotency_key`"),
    ] = None
    deliver_at: _DeliverAt = 0
    priority: _Priority = None
    ordering_key: _OrderingKey = ""
    count: _Count = True


class EnqueueRequest(Content, frozen=True, kw_only=True):
    """Request to add a message to a queue."""

    queue: Annotated[str, name(25, "the queue", required=True)]
    name: Annotated[str, name(20, "message name that the consumer sees; default: the queue's name")] = ""
    deliver_at: _DeliverAt = 0
    priority: _Priority = None
    ordering_key: _OrderingKey = ""
    cancel_key: Annotated[
        str, field(40, "a secret with which `queue.withdraw` can cancel the job", max_length=TEXT_LETTERS_MAX)
    ] = ""
    track: Annotated[bool, field(41, "return a `handle`, with which the job can be followed and cancelled")] = False
    handle_secret: Annotated[
        str,
        field(
            42,
            "needed with both `track` and `idempotency_key`: a secret from which the handle is derived",
            max_length=TEXT_LETTERS_MAX,
        ),
    ] = ""

    def redacted(self) -> Content:
        """Remove the content and the secrets, for logging."""
        return Content.redacted(structs.replace(self, cancel_key="", handle_secret=""))

    def __repr__(self) -> str:
        return masked_repr(self, "cancel_key", "handle_secret")


class Pushed(InRealm, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a push."""

    addressed: Annotated[int, field(1, "number of sessions that it was addressed to; absent: none")] = 0
    reached: Annotated[int, field(2, "number of sessions that it was sent to, which is no receipt; absent: none")] = 0
    offset: Annotated[int, field(3, "offset in the queue or inbox; absent: it was not stored")] = 0
    repeated: Annotated[bool, field(4, "true: a duplicate of a message with the same `idempotency_key`")] = False
    unsure: Annotated[
        int, field(5, "number of nodes that were unreachable, did not answer, or were not asked to count")
    ] = 0
    handle: Annotated[str, field(6, "the handle of a job that was enqueued with `track`; keep it secret")] = ""


class Call(Content, frozen=True, kw_only=True):
    """Request to call a procedure, a user or a session (RPC)."""

    name: Annotated[str, name(20, "the procedure", required=True)]
    user: Annotated[str, field(21, "call this user; the newest session answers")] = ""
    session: Annotated[str, field(22, "call this session, whatever `user` says")] = ""
    deadline_ms: Annotated[
        int, field(23, "time limit for the reply in ms; 0: the node's default", ge=0, le=WHOLE_MAX)
    ] = 0


class Called(InRealm, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a call, in one of `body`, `text` and `data`."""

    body: Annotated[Any, field(1, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(2, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(3, "bytes; base64 in JSON")] = UNSET
    codec: Annotated[str, field(4, "codec of `data`")] = "raw"


class Broadcast(Content, frozen=True, kw_only=True):
    """Request to publish one message to many channels."""

    channels: Annotated[tuple[str, ...], field(20, "the channels", min_length=1, max_length=MANY_MAX)]
    count: _Count = True


class Missed(Reply, frozen=True, kw_only=True):
    """A channel that a message was not published to."""

    channel: Annotated[str, field(1, "the channel")]
    error: Annotated[Failed, field(2, "the error")]


class Broadcasted(InRealm, frozen=True, kw_only=True):
    """The result of a broadcast."""

    reached: Annotated[int, field(1, "total number of sessions that it was sent to, over all channels")]
    missed: Annotated[tuple[Missed, ...], field(2, "channels that refused it")] = ()
    unsure: Annotated[int, field(3, "number of channels for which some node's sessions are not counted")] = 0


class Step(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """One request in a batch. Set exactly one field."""

    publish: Annotated[Publish | UnsetType, field(1, "a `publish` request")] = UNSET
    push: Annotated[Push | UnsetType, field(2, "a `push` request")] = UNSET
    call: Annotated[Call | UnsetType, field(3, "a `call` request")] = UNSET
    enqueue: Annotated[EnqueueRequest | UnsetType, field(4, "an `enqueue` request")] = UNSET

    def redacted(self) -> Step:
        """Remove the body and metadata, for logging."""
        values = {name: getattr(self, name) for name in self.__struct_fields__}
        return Step(**{name: request.redacted() for name, request in values.items() if request is not UNSET})


class Batch(Request, frozen=True, kw_only=True):
    """Several requests, which are started in order. One that names no realm is in that of the batch."""

    steps: Annotated[tuple[Step, ...], field(1, "the requests", max_length=MANY_MAX)]

    def redacted(self) -> Batch:
        """Remove the bodies and metadata, for logging."""
        return Batch(steps=tuple(step.redacted() for step in self.steps))


@cache
def request_decoder[T](request_type: type[T]) -> Decoder[T]:
    """Return a decoder for a request. The decimals in a ``body`` stay text, because a float could round them."""
    has_messages = issubclass(request_type, Content | Batch | PlainPublish)
    return Decoder(request_type, float_hook=Raw if has_messages else None)


class Stepped(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one request in a batch."""

    publish: Annotated[Published | UnsetType, field(1, "the result of `publish`")] = UNSET
    push: Annotated[Pushed | UnsetType, field(2, "the result of `push`")] = UNSET
    call: Annotated[Called | UnsetType, field(3, "the result of `call`")] = UNSET
    enqueue: Annotated[Pushed | UnsetType, field(5, "the result of `enqueue`")] = UNSET
    error: Annotated[Failed | UnsetType, field(4, "the error, if the step failed")] = UNSET


class Batched(InRealm, frozen=True, kw_only=True):
    """The results of a batch."""

    replies: Annotated[tuple[Stepped, ...], field(1, "one result for each request, in the same order")]


PUBLISH: Final = Operation(
    name="publish",
    about="Publish a message to a channel.",
    request=Publish,
    reply=Published,
    permission="publish",
    is_idempotent=False,
)
PUSH: Final = Operation(
    name="push",
    about="Send a message to a user, a device, a session, all sessions, a queue or a procedure.",
    request=Push,
    reply=Pushed,
    permission="publish",
    is_idempotent=False,
)
ENQUEUE: Final = Operation(
    name="enqueue",
    about="Add a message to a queue.",
    request=EnqueueRequest,
    reply=Pushed,
    permission="publish",
    is_idempotent=False,
)
CALL: Final = Operation(
    name="call",
    about="Call a procedure or a user, and return the result.",
    request=Call,
    reply=Called,
    permission="publish",
    is_idempotent=False,
)
BROADCAST: Final = Operation(
    name="broadcast",
    about="Publish one message to many channels.",
    request=Broadcast,
    reply=Broadcasted,
    permission="publish",
    is_idempotent=False,
)
BATCH: Final = Operation(
    name="batch",
    about="Send several publish, push, enqueue and call requests at once.",
    request=Batch,
    reply=Batched,
    permission="publish",
    is_idempotent=False,
)
