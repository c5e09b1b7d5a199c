"""Finds the Redis primary through Redis Sentinel on every connection attempt."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IStreamClientEndpoint
from txredisapi import Sentinel
from zope.interface import implementer


@implementer(IStreamClientEndpoint)
class SentinelEndpoint:
    """A client endpoint that connects to whichever server the Sentinels report as the primary.

    Args:
        sentinels: The (host, port) of each Sentinel.
        endpoint: Creates the endpoint for the primary's host and port.
    """

    def __init__(
        self, sentinels: Sequence[tuple[str, int]], service: str, endpoint: Callable[[str, int], IStreamClientEndpoint]
    ) -> None:
        self._asked = Sentinel(sentinels)
        self._service = service
        self._endpoint = endpoint

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        """Look up the primary and connect to it."""
        found: Deferred[Any] = self._asked.discover_master(self._service)
        return found.addCallback(lambda address: self._endpoint(*address).connect(protocolFactory))

    def stop(self) -> None:
        """Disconnect from the Sentinels."""
        self._asked.disconnect()
