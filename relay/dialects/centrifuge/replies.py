"""What the core answers, as the results of replies."""

from __future__ import annotations

import math
from typing import Any, Final

import msgspec

from relay.dialects.centrifuge import codes
from relay.dialects.centrifuge.channels import Subscription
from relay.dialects.centrifuge.commands import History, Subscribe
from relay.dialects.centrifuge.encodings import Json
from relay.dialects.centrifuge.pushes import member_of
from relay.wire.handshake import HistoryEnd, Members, Subscribed, read
from relay.wire.message import Message

REFRESH_AHEAD_S: Final = 25.0
"""SDKs ask for the next token when ``ttl`` is over, and the core ends what has expired: so they are told less, but at
least half of it."""


class PendingCommand(msgspec.Struct):
    """A request that the core has not answered yet. ``detail``: what the answer needs (Any: each has its own);
    ``found``: publications of a history so far."""

    id: int
    request: object
    name: str = ""
    detail: Any = None
    found: list[Json] = []


class PendingSubscription(msgspec.Struct, frozen=True):
    """A subscription on its way. ``ttl_s``: how long its token holds; ``data``: what the server says to it."""

    wish: Subscribe
    subscription: Subscription
    server_side: bool = False
    ttl_s: float | None = None
    data: Any = None


def lifetime(left_s: float | None) -> Json:
    """``expires`` and ``ttl`` of what ends after so many seconds; None: never."""
    if left_s is None:
        return {}
    return {"expires": True, "ttl": max(1, math.floor(left_s - min(REFRESH_AHEAD_S, left_s / 2)))}


def subscribed(message: Message, joining: PendingSubscription) -> Json:
    """The result of subscribe. What was missed follows as publications of their own, which the SDKs count from
    ``offset`` on."""
    reply = read(message, Subscribed)
    said = lifetime(joining.ttl_s)
    if joining.data is not None:
        said["data"] = joining.data
    if reply.offset is not None:
        said |= {"recoverable": True, "positioned": True, "epoch": reply.epoch}
        if reply.offset:
            said["offset"] = reply.offset
    if joining.wish.recover:
        said["was_recovering"] = True
        if reply.recovered:
            said["recovered"] = True
    return said


def presence(message: Message) -> Json:
    """The result of presence."""
    return {"presence": {each.session: member_of(each) for each in read(message, Members).members}}


def presence_stats(message: Message) -> Json:
    """The result of presence_stats. Users are counted among the members that the core lists."""
    members = read(message, Members)
    return {"num_clients": members.count, "num_users": len({each.user for each in members.members})}


def history(message: Message, asked: PendingCommand) -> Json:
    """The reply to history when its last part has come: its result, or an error."""
    assert isinstance(asked.request, History)
    end = read(message, HistoryEnd)
    since = asked.request.since
    if since is not None and since.epoch and since.epoch != end.epoch:
        return {"error": codes.error(codes.UNRECOVERABLE)}
    said: Json = {"epoch": end.epoch}
    if end.last:
        said["offset"] = end.last
    if asked.found:
        said["publications"] = asked.found
    return {"history": said}
