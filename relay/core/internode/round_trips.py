"""Sends requests whose answers mark a point in the stream of messages.

A request is handled after all earlier messages of its sender, and its response arrives after all earlier messages of
the peer. Both pass through the same queues as messages do: the lookups of the shared table, the link, and the
receiver's ``Hub.fan_out``. Unlike messages, they are not dropped when a peer's queue is full.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.internode.interfaces import PeerRequests
from relay.util.node_ids import NodeMask

log = Logger()

PING: Final = "ping"
"""A request that a peer answers at once."""
TIMEOUT_FACTOR: Final = 1.5
"""Lengthens the default timeout to the longest that the messages ahead of a request wait for their counts."""


def ask_peers(
    requests: PeerRequests, method: str, content: object, result_type: Any, node_mask: NodeMask = -1
) -> Deferred[list[Any]]:
    """Send a request to the linked peers in ``node_mask``, and return the result or the ``RelayError`` of each."""
    timeout_s = requests.timeout_s * TIMEOUT_FACTOR
    return requests.call_each(requests.peers(node_mask), method, content, result_type, timeout_s)


def round_trip(requests: PeerRequests, method: str, node_mask: NodeMask = -1) -> Deferred[bool]:
    """Like ``ask_peers``, for a request without content or result. Return whether every peer has answered."""
    responses = ask_peers(requests, method, None, None, node_mask)
    return responses.addCallback(lambda results: all(result is None for result in results))


class SharedRequest[T]:
    """Makes one request at the end of a reactor iteration for all callers in that iteration.

    A caller never joins a request that is already in flight, because its result could be too old.
    """

    def __init__(
        self, at_turn_end: Callable[[Callable[[], None]], object], request: Callable[[Callable[[T], None]], object]
    ) -> None:
        self._at_turn_end = at_turn_end
        self._request = request
        self._callbacks: list[Callable[[T], object]] = []

    def __call__(self, callback: Callable[[T], object]) -> None:
        """Call ``callback`` with the result of the next request."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1:
            self._at_turn_end(self._send)

    def _send(self) -> None:
        callbacks = self._callbacks
        self._callbacks = []

        def on_result(result: T) -> None:
            for callback in callbacks:
                with log.failuresHandled("continuing after a request to other nodes"):
                    callback(result)

        self._request(on_result)
