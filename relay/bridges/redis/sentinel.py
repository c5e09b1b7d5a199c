"""Where the primary is, as Sentinels say at each attempt to connect."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IStreamClientEndpoint
from txredisapi import Sentinel
from zope.interface import implementer


@implementer(IStreamClientEndpoint)
class SentinelEndpoint:
    """An endpoint. ``sentinels``: ``(host, port)`` of each; ``endpoint(host, port)`` makes that of the primary."""

    def __init__(
        self, sentinels: Sequence[tuple[str, int]], service: str, endpoint: Callable[[str, int], IStreamClientEndpoint]
    ) -> None:
        self._asked = Sentinel(sentinels)
        self._service = service
        self._endpoint = endpoint

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        """Ask, and connect there."""
        found: Deferred[Any] = self._asked.discover_master(self._service)
        return found.addCallback(lambda address: self._endpoint(*address).connect(protocolFactory))

    def stop(self) -> None:
        """Ask no more."""
        self._asked.disconnect()
