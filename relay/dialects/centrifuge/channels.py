"""Channels as relay's names, and what one client has subscribed to.

    news:a.b  ◀─▶  news.a%2Eb         the namespace is the first segment: relay.wire.names
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from relay.dialects.centrifuge.filters import Test
from relay.wire import names

SEPARATOR: Final = ":"


@lru_cache(maxsize=16_384)
def name_of(channel: str) -> str:
    """The name of a channel, or of an RPC method. What comes of it may be none: the core says so."""
    return names.to_name(channel, SEPARATOR)


@lru_cache(maxsize=16_384)
def channel_of(name: str) -> str:
    """Back."""
    return names.to_text(name, SEPARATOR)


class Subscription:
    """One of a client's. ``live``: it has been confirmed. ``join_leave``: it hears who comes and goes. ``info``: what
    the others see of it, as ``infos`` has it. ``delta``: it gets what has changed since ``base``, the payload before
    (None: it has none). ``wants``: which publications, by their tags (None: all)."""

    __slots__ = ("base", "delta", "info", "join_leave", "live", "wants")

    def __init__(self, join_leave: bool = False, live: bool = False, info: Any = None) -> None:
        self.info = info
        self.join_leave = join_leave
        self.live = live
        self.delta = False
        self.wants: Test | None = None
        self.base: bytes | None = None
