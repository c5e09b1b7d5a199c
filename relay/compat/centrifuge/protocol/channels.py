"""Maps Centrifuge channels to relay names, and holds the state of a subscription.

A channel's namespace, which is the part before the colon, becomes the first segment of the name. The rest is escaped by
``relay.wire.names``::

    news:a.b  ◀─▶  news.a%2Eb

The server can subscribe a client to a name that has ``:``, or an unescaped ``%`` or ``*``. The client then sees
``user.a:b`` as ``user:a%3Ab``, and can use that channel for as long as it is subscribed. If the listener has
``centrifuge.namespaces``, any other namespace causes error 102 (unknown channel).
"""

from __future__ import annotations

from typing import Any, Final

from relay.compat.centrifuge.protocol.filters import TagPredicate
from relay.wire import names

SEPARATOR: Final = ":"


@names.cached_by_name
def name_of(channel: str) -> str:
    """Convert a channel or RPC method to a relay name. The core rejects the result if it is invalid."""
    return names.to_name(channel, SEPARATOR)


@names.cached_by_name
def channel_of(name: str) -> str:
    """Convert a relay name to a Centrifuge channel."""
    return names.to_text(name, SEPARATOR)


def is_private(channel: str) -> bool:
    """Return whether ``channel`` is private, which means that a client needs a token to use it."""
    return channel.startswith("$")


class Subscription:
    """A client's subscription to one channel.

    Attributes:
        is_confirmed: Whether the core has confirmed it.
        join_leave: Whether the client receives join and leave events.
        info: The information shown to other subscribers, in the format of ``client_info``.
        uses_delta: Whether publications are sent as deltas against ``delta_base``.
        delta_base: The previous payload, or None if the client has none.
        tag_filter: The filter on publication tags, or None to receive everything.
    """

    __slots__ = ("delta_base", "info", "is_confirmed", "join_leave", "tag_filter", "uses_delta")

    def __init__(self, join_leave: bool = False, live: bool = False, info: Any = None) -> None:
        self.info = info
        self.join_leave = join_leave
        self.is_confirmed = live
        self.uses_delta = False
        self.tag_filter: TagPredicate | None = None
        self.delta_base: bytes | None = None
