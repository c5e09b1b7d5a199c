"""The argument and result types of the client API. ``Event`` itself is defined in ``relay.wire.events``."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import msgspec

from relay.wire.events import Event as Event
from relay.wire.events import Extras as Extras
from relay.wire.events import History as History
from relay.wire.events import compose as compose
from relay.wire.events import encode as encode
from relay.wire.message import Message


class Targets(Extras, total=False):
    """Keyword arguments that choose the recipient of a push or a call.

    By default, a message goes to the procedure that has the same name as the message.

    Attributes:
        user: Send to this user.
        device: Send only to this device of ``user``.
        session: Send to the session with this ID.
        procedure: Send to a provider of this procedure.
        provider: Send to this particular provider.
        node: Send to this node of a cluster.
        all: Push to every session.
        queue: Store the push in this queue.
        level: The delivery guarantee (QoS) of a push: 0 for at most once, 1 to store it in the user's inbox, or 2
            to also deduplicate it by its idempotency key.
        deliver_at: Hold a stored push until this time, a timezone-aware ``datetime`` or Unix time in ms.
        delay_s: Hold a stored push for this many seconds.
    """

    user: str
    device: str
    session: str
    procedure: str
    provider: str
    node: str
    all: bool
    queue: str
    level: int
    deliver_at: int | datetime
    delay_s: float


class Call(Event):
    """An incoming call, as passed to a procedure's handler.

    Attributes:
        deadline: When the caller stops waiting, on the event loop's clock, or infinity if it has no timeout.
    """

    __slots__ = ("deadline",)

    def __init__(self, message: Message, deadline: float) -> None:
        Event.__init__(self, message)
        self.deadline = deadline


class Answer(msgspec.Struct, frozen=True):
    """A handler's result with an explicit codec or metadata. If ``codec`` is None, the value's type determines it.

    The value is filtered by the handler's return annotation, such as ``User`` or ``User | Answer``, unless it is bytes.
    """

    value: Any
    codec: str | int | None = None
    metadata: dict[str, str] | None = None


class LastValues(tuple[Event, ...]):
    """The events that ``Client.last_values`` returns.

    Attributes:
        stale: Whether they may be out of date, because the node is cut off from the others or catching up.
    """

    stale: bool = False


class Published(msgspec.Struct, frozen=True):
    """The result of ``Client.publish``.

    Attributes:
        reached: The number of sessions that the message was sent to.
        offset: The message's offset, if the channel keeps history.
        epoch: The epoch of that history.
        unsure: The number of other nodes whose sessions are not counted, because the nodes became unreachable or
            because of ``count=False``.
        repeated: Whether the idempotency key had been used before. If so, ``offset`` and ``epoch`` refer to the
            original message.
    """

    reached: int
    offset: int | None = None
    epoch: str | None = None
    unsure: int = 0
    repeated: bool = False


class Pushed(msgspec.Struct, frozen=True):
    """The result of ``Client.push``.

    Attributes:
        addressed: The number of sessions that the message was addressed to.
        reached: The number of those that it was sent to.
        offset: The message's offset in the inbox or queue, if it was stored.
        unsure: The number of other nodes whose sessions are not counted, because the nodes became unreachable or
            because of ``count=False``.
        repeated: Whether an earlier push with the same idempotency key had already stored it.
    """

    addressed: int
    reached: int
    offset: int | None = None
    unsure: int = 0
    repeated: bool = False
