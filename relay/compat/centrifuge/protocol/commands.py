"""The commands that Centrifuge clients send, and their JSON decoder.

A text frame holds one or more commands, one per line::

    {"id":7,"subscribe":{"channel":"news"}}          a request, with an ID that the reply repeats
    {"send":{"data":…}}                              no ID and no reply
    {}                                               a pong
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw

from relay.compat.centrifuge.protocol.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.compat.centrifuge.protocol.filters import Filter
from relay.wire._masked_repr import masked_repr
from relay.wire.control import SAFE_INTEGER_MAX
from relay.wire.handshake import EPOCH_MAX
from relay.wire.lenient_json import repair_json
from relay.wire.size_limits import describe_fault

Id = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]
Offset = Annotated[int, Meta(ge=0, le=SAFE_INTEGER_MAX)]
Epoch = Annotated[str, Meta(max_length=EPOCH_MAX)]
NO_DATA: Final = Raw(b"")


class Subscribe(msgspec.Struct, frozen=True):
    """Subscribes to a channel.

    Attributes:
        flag: A bit field. If the bit with the value 2 is set, a failed recovery is an error instead of
            ``recovered: false``.
        tf: A filter on publication tags.
    """

    channel: str = ""
    token: str = ""
    recover: bool = False
    epoch: Epoch = ""
    offset: Offset = 0
    join_leave: bool = False
    delta: str = ""
    flag: int = 0
    tf: Filter | None = None
    data: Raw = NO_DATA

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class Connect(msgspec.Struct, frozen=True):
    """Opens the connection. ``subs`` holds the client's positions in its server-side subscriptions."""

    token: str = ""
    data: Raw = NO_DATA
    subs: dict[str, Subscribe] = {}
    name: str = ""
    version: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class Unsubscribe(msgspec.Struct, frozen=True):
    """Unsubscribes from a channel."""

    channel: str = ""


class Presence(msgspec.Struct, frozen=True):
    """Requests the members of a channel."""

    channel: str = ""


class PresenceStats(msgspec.Struct, frozen=True):
    """Requests the number of clients and users in a channel."""

    channel: str = ""


class Publish(msgspec.Struct, frozen=True):
    """Publishes to a channel."""

    channel: str = ""
    data: Raw = NO_DATA


class Since(msgspec.Struct, frozen=True):
    """A position in a channel's history."""

    offset: Offset = 0
    epoch: Epoch = ""


class History(msgspec.Struct, frozen=True):
    """Requests a channel's history. A ``limit`` of 0 returns only the position, and -1 returns everything."""

    channel: str = ""
    limit: int = 0
    since: Since | None = None
    reverse: bool = False


class Rpc(msgspec.Struct, frozen=True):
    """Calls a procedure."""

    data: Raw = NO_DATA
    method: str = ""


class Send(msgspec.Struct, frozen=True):
    """Sends a one-way message to the application."""

    data: Raw = NO_DATA


class Refresh(msgspec.Struct, frozen=True):
    """Replaces the connection's token."""

    token: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class SubRefresh(msgspec.Struct, frozen=True):
    """Replaces a subscription's token."""

    channel: str = ""
    token: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class Emulation(msgspec.Struct, frozen=True):
    """Carries commands for a client whose transport can only receive.

    ``session`` identifies that client's session. In JSON, ``data`` is a string.
    """

    session: str
    node: str = ""
    data: Raw = NO_DATA


class Command(msgspec.Struct, frozen=True):
    """The envelope of a command. It holds one request, or none if it is a pong."""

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
        """Return the request that is set, or None."""
        for name in REQUESTS:
            request = getattr(self, name)
            if request is not None:
                return request
        return None


REQUESTS: Final = Command.__struct_fields__[1:]
_decode_command: Final = msgspec.json.Decoder(Command).decode


def read(data: bytes, commands_max: int) -> Iterator[tuple[int, object]]:
    """Yield the ID and request of each command in a frame. A pong's request is None.

    Raises ``CentrifugeProtocolError`` for a malformed frame.
    """
    lines = data.split(b"\n", commands_max)
    if len(lines) > commands_max:
        raise too_many_commands_error(commands_max)

    for line in lines:
        if not line or line.isspace():
            continue
        try:
            try:
                command = _decode_command(line)
            except msgspec.DecodeError:
                command = _decode_command(repair_json(line))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise CentrifugeProtocolError(BAD_COMMAND, f"invalid command: {describe_fault(error)}") from None
        yield unpack_command(command, line.strip() == b"{}")


def unpack_command(command: Command, empty: bool) -> tuple[int, object]:
    """Return a command's ID and request.

    Raises ``CentrifugeProtocolError`` if the command lacks a request, or lacks an ID that it needs. Pass ``empty=True``
    if the command has no content at all. Such a command is a pong, and needs neither.
    """
    request = command.request()
    if request is None and not empty:
        raise CentrifugeProtocolError(BAD_COMMAND, f"a command must be one of {', '.join(REQUESTS)}")
    if request is not None and not command.id and type(request) is not Send:
        raise CentrifugeProtocolError(BAD_COMMAND, "a command without id")
    return command.id, request


def too_many_commands_error(commands_max: int) -> CentrifugeProtocolError:
    """Build the error for a frame that has too many commands."""
    return CentrifugeProtocolError(
        BAD_COMMAND, f"more than {commands_max} commands in a frame (centrifuge.commands_max)"
    )
