"""Builds the ``result`` of each Centrifuge reply from the core's response.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

import math
from typing import Any, Final

import msgspec

from relay.compat.centrifuge.protocol import codes
from relay.compat.centrifuge.protocol.channels import Subscription
from relay.compat.centrifuge.protocol.commands import History, Subscribe
from relay.compat.centrifuge.protocol.encodings import Json
from relay.compat.centrifuge.protocol.pushes import member_of
from relay.wire.handshake import HistoryEnd, Members, Subscribed, read
from relay.wire.message import Message

REFRESH_AHEAD_S: Final = 25.0
"""The ``ttl`` that is sent to a client is this many seconds shorter than its token's remaining lifetime.

SDKs refresh a token only when ``ttl`` has elapsed, so without this margin the token would already have expired. The
margin is never more than half of the remaining lifetime.
"""


class CountedMembers(Members, frozen=True):
    """A channel's members. The core adds ``user_count`` if their list is truncated."""

    user_count: int | None = None


class PendingCommand(msgspec.Struct):
    """A command that the core has not answered yet.

    Attributes:
        detail: Data needed to build the reply. Its type depends on the command.
        publications: The publications collected so far for a history command.
    """

    id: int
    request: object
    name: str = ""
    detail: Any = None
    publications: list[Json] = []


class PendingSubscription(msgspec.Struct, frozen=True):
    """A subscription that the core has not confirmed yet.

    Attributes:
        ttl_s: The remaining lifetime of its token.
        data: Data from the server to include in the result.
        is_from_proxy: Whether the result of a connect proxy has listed its channel.
    """

    command: Subscribe
    subscription: Subscription
    server_side: bool = False
    ttl_s: float | None = None
    data: Any = None
    is_from_proxy: bool = False


class SubscribedExtras(msgspec.Struct, frozen=True):
    """Optional parts of the core's subscribe reply.

    ``data`` and ``channel_info`` come from a hook, and ``count`` is set if join events will follow.
    """

    data: Any = None
    channel_info: Any = None
    count: int | None = None


def expiry_fields(remaining_s: float | None) -> Json:
    """Return the ``expires`` and ``ttl`` fields for a lifetime of ``remaining_s`` seconds (None if unlimited)."""
    if remaining_s is None:
        return {}
    margin_s = min(REFRESH_AHEAD_S, remaining_s / 2)
    return {"expires": True, "ttl": max(1, math.floor(remaining_s - margin_s))}


def subscribe_result(message: Message, pending_subscription: PendingSubscription) -> Json:
    """Build the result of a subscribe command.

    Missed publications follow as separate pushes. The SDKs expect the offsets of those pushes to continue from the
    result's ``offset``.
    """
    reply = read(message, Subscribed)
    document = expiry_fields(pending_subscription.ttl_s)
    extras = read(message, SubscribedExtras)
    data = pending_subscription.data if extras.data is None else extras.data
    if data is not None:
        document["data"] = data
    if reply.offset is not None:
        document |= {"recoverable": True, "positioned": True, "epoch": reply.epoch}
        if reply.offset:
            document["offset"] = reply.offset
    if pending_subscription.command.recover:
        document["was_recovering"] = True
        if reply.recovered:
            document["recovered"] = True
    return document


def presence(message: Message) -> Json:
    """Build the result of a presence command."""
    return {"presence": {member.session: member_of(member) for member in read(message, Members).members}}


def presence_stats(message: Message) -> Json:
    """Build the result of presence_stats."""
    members = read(message, CountedMembers)
    user_count = members.user_count
    if user_count is None:
        user_count = len({member.user for member in members.members})
    return {"num_clients": members.count, "num_users": user_count}


def history(message: Message, pending: PendingCommand) -> Json:
    """Build the result or error of a history command, once its last part has arrived."""
    assert isinstance(pending.request, History)
    end = read(message, HistoryEnd)
    since = pending.request.since
    if since is not None and since.epoch and since.epoch != end.epoch:
        return {"error": codes.error(codes.UNRECOVERABLE)}

    document: Json = {"epoch": end.epoch}
    if end.last:
        document["offset"] = end.last
    if pending.publications:
        document["publications"] = pending.publications
    return {"history": document}
