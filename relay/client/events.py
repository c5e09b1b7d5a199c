"""What an application gives and gets: where a message goes, questions, results. Events are ``relay.wire.events``'."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import msgspec

from relay.wire.events import INFLATE_BYTES_MAX as INFLATE_BYTES_MAX
from relay.wire.events import INFLATE_RATIO_MAX as INFLATE_RATIO_MAX
from relay.wire.events import Event as Event
from relay.wire.events import Extras as Extras
from relay.wire.events import History as History
from relay.wire.events import compose as compose
from relay.wire.events import encode as encode
from relay.wire.events import fields_of as fields_of
from relay.wire.message import Message


class Targets(Extras, total=False):
    """Where a push or pull goes (section 4): none of these is the procedure of that name."""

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


class Pull(Event):
    """A question to a provider. ``deadline``: when the caller stops waiting, on the clock of the event loop (reactor);
    infinity when it does not."""

    __slots__ = ("deadline",)

    def __init__(self, message: Message, deadline: float) -> None:
        super().__init__(message)
        self.deadline = deadline


class Answer(msgspec.Struct, frozen=True):
    """What a provider returns when it wants to say more than a value. ``codec``: None chooses by the value."""

    value: Any
    codec: str | int | None = None
    metadata: dict[str, str] | None = None


class Published(msgspec.Struct, frozen=True):
    """The result of a publish: sessions reached; offset and epoch where the channel keeps history. ``unsure``: nodes of
    a cluster that were lost before they had counted theirs. ``repeated``: it had been published before with the same
    idempotency key, and offset and epoch are that one's."""

    reached: int
    offset: int | None = None
    epoch: str | None = None
    unsure: int = 0
    repeated: bool = False


class Pushed(msgspec.Struct, frozen=True):
    """The result of a push: sessions that it was for, and those that it reached. ``offset``: its number in the user's
    inbox or the queue, when it was stored there instead; ``repeated``: by an earlier push with the same key.
    ``unsure``: nodes of a cluster that were lost before they had counted theirs."""

    addressed: int
    reached: int
    offset: int | None = None
    unsure: int = 0
    repeated: bool = False
