"""What clients send: a text frame has one command or more, a line each.

{"id":7,"subscribe":{"channel":"news"}}          an id that the reply repeats, and one request
{"send":{"data":…}}                              no id, no reply
{}                                               the answer to a ping
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw

from relay.dialects.centrifuge.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.dialects.centrifuge.filters import Filter
from relay.wire.handshake import EPOCH_MAX, WHOLE_MAX

Id = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]
Offset = Annotated[int, Meta(ge=0, le=WHOLE_MAX)]
Epoch = Annotated[str, Meta(max_length=EPOCH_MAX)]
NO_DATA: Final = Raw(b"")


class Subscribe(msgspec.Struct, frozen=True):
    """``flag`` 2: rather an error than ``recovered: false``; ``tf``: only publications with such tags."""

    channel: str = ""
    token: str = ""
    recover: bool = False
    epoch: Epoch = ""
    offset: Offset = 0
    join_leave: bool = False
    delta: str = ""
    flag: int = 0
    tf: Filter | None = None


class Connect(msgspec.Struct, frozen=True):
    """``subs``: where it was in the server's own subscriptions."""

    token: str = ""
    data: Raw = NO_DATA
    subs: dict[str, Subscribe] = {}
    name: str = ""
    version: str = ""


class Unsubscribe(msgspec.Struct, frozen=True):
    """No more of a channel."""

    channel: str = ""


class Presence(msgspec.Struct, frozen=True):
    """Who is in a channel?"""

    channel: str = ""


class PresenceStats(msgspec.Struct, frozen=True):
    """How many are there?"""

    channel: str = ""


class Publish(msgspec.Struct, frozen=True):
    """A publication."""

    channel: str = ""
    data: Raw = NO_DATA


class Since(msgspec.Struct, frozen=True):
    """A place in a history."""

    offset: Offset = 0
    epoch: Epoch = ""


class History(msgspec.Struct, frozen=True):
    """``limit`` 0: the position only; -1: all."""

    channel: str = ""
    limit: int = 0
    since: Since | None = None
    reverse: bool = False


class Rpc(msgspec.Struct, frozen=True):
    """A call."""

    data: Raw = NO_DATA
    method: str = ""


class Send(msgspec.Struct, frozen=True):
    """A message for the application, without an answer."""

    data: Raw = NO_DATA


class Refresh(msgspec.Struct, frozen=True):
    """A new token of the connection."""

    token: str = ""


class SubRefresh(msgspec.Struct, frozen=True):
    """A new token of a subscription."""

    channel: str = ""
    token: str = ""


class Emulation(msgspec.Struct, frozen=True):
    """Commands for the connection of ``session``, which has no way up of its own. ``data``: in JSON a string."""

    session: str
    node: str = ""
    data: Raw = NO_DATA


class Command(msgspec.Struct, frozen=True):
    """One of them is there, or none: the answer to a ping."""

    id: Id = 0
    connect: Connect | None = None
    subscribe: Subscribe | None = None
    unsubscribe: Unsubscribe | None = None
    publish: Publish | None = None
    presence: Presence | None = None
    presence_stats: PresenceStats | None = None
    history: History | None = None
    rpc: Rpc | None = None
    send: Send | None = None
    refresh: Refresh | None = None
    sub_refresh: SubRefresh | None = None

    def request(self) -> object:
        """That one."""
        return next((found for name in REQUESTS if (found := getattr(self, name)) is not None), None)


REQUESTS: Final = Command.__struct_fields__[1:]
_read: Final = msgspec.json.Decoder(Command).decode


def read(data: bytes, commands_max: int) -> Iterator[tuple[int, object]]:
    """The commands of a frame: id and request, None for the answer to a ping. Raises ``CentrifugeProtocolError``."""
    lines = data.split(b"\n", commands_max)
    if len(lines) > commands_max:
        raise too_many(commands_max)
    for line in lines:
        if not line or line.isspace():
            continue
        try:
            command = _read(line)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise CentrifugeProtocolError(BAD_COMMAND, f"no command: {error}") from None
        yield checked(command, line.strip() == b"{}")


def checked(command: Command, empty: bool) -> tuple[int, object]:
    """Its id and request. Raises ``CentrifugeProtocolError`` for one that is neither whole nor ``empty``."""
    request = command.request()
    if request is None and not empty:
        raise CentrifugeProtocolError(BAD_COMMAND, f"a command that is none of {', '.join(REQUESTS)}")
    if request is not None and not command.id and type(request) is not Send:
        raise CentrifugeProtocolError(BAD_COMMAND, "a command without id")
    return command.id, request


def too_many(commands_max: int) -> CentrifugeProtocolError:
    """The error for a frame with more."""
    return CentrifugeProtocolError(
        BAD_COMMAND, f"more than {commands_max} commands in a frame (centrifuge.commands_max)"
    )
