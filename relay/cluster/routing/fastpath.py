"""Delivers plain pushes from other nodes through the C fast path (``relay.core.fastpath``).

A push qualifies if it is addressed to a user, has no flags or fields, needs no response, and all of the user's sessions
can take binary frames right now. All other records, including malformed ones, go to ``InboundDispatcher`` in their
original order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.routing import codec
from relay.cluster.routing.inbound import InboundDispatcher
from relay.cluster.routing.peers import PeerNode
from relay.errors import RemoteProtocolError
from relay.interfaces import ILocalNode
from relay.wire.internode import USER, Target

log = Logger(namespace="relay.cluster.messages.pushes")

_TARGET: Final = msgspec.msgpack.Decoder(Target)

T = TypeVar("T")


class DecodeCache(dict[bytes, T | None]):
    """A cache of the results of ``read``, keyed by the input bytes.

    The cache is cleared when it is full. Looking up malformed input returns None.
    """

    def __init__(self, read: Callable[[bytes], T | None]) -> None:
        self._read = read

    def __missing__(self, packed: bytes) -> T | None:
        try:
            found = self._read(packed)
        except (RemoteProtocolError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None
        if len(self) >= codec.ORIGINS_KNOWN_MAX:
            self.clear()
        self[packed] = found
        return found


class FastPathPushes:
    """Splits each incoming batch between the compiled function ``arrive`` and the ``InboundDispatcher``."""

    def __init__(self, arrive: Callable[..., tuple[int, int]], arrivals: InboundDispatcher, here: ILocalNode) -> None:
        self._here = here
        self._arrive = arrive
        self._arrivals = arrivals
        self._origins = DecodeCache(codec.read_origin)
        self._users = DecodeCache(_user_of)

    def take(self, peer: PeerNode, frame: bytes) -> None:
        """Handle all records of a batch in order. Raises ``RemoteProtocolError``."""
        at, size = 1, len(frame)
        while at < size:
            if self._here.fenced():  # the compiled code would deliver late pushes
                begin, at = at, size
            else:
                begin, at = self._arrive(frame, at, self._origins, self._users, self._failed)
            if begin < at:
                self._arrivals.take(peer, frame if at - begin == size - 1 else codec.frame_of([frame[begin:at]]))

    def _failed(self, error: Exception) -> None:
        self._arrivals.failed += 1
        log.failure("delivering a push from another node failed", failure=Failure(error))


def _user_of(packed: bytes) -> str | None:
    """Return the user that an encoded target names, or None if it has any other fields."""
    target = _TARGET.decode(packed)
    return target.name if target == Target(USER, target.name) else None
