"""Store proxies through which secondary workers use worker 0's stores over RPC.

The proxy for histories is in ``relay.internode.remote_history``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zope.interface import implementer

from relay.core.internode.interfaces import PeerRequests
from relay.errors import RelayError
from relay.interfaces import IPresence
from relay.util.coroutines import error_as_result


@implementer(IPresence)
class RemotePresenceStore:
    """Reads and writes users' last-seen times through worker 0."""

    def __init__(self, rpc: Callable[[], PeerRequests]) -> None:
        self._rpc = rpc

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Record the times at which users' last sessions ended."""
        self._rpc().notify(0, "seen", batch)

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Call ``done`` with the user's last-seen time in Unix milliseconds, or with an error."""
        self._rpc().call(0, "last seen", (realm, user), int).addErrback(error_as_result).addCallback(done)
