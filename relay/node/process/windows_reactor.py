"""The reactor of a node on Windows: Twisted's asyncio reactor, kept within the number of sockets that ``select`` takes.

With one socket too many, every call of ``select`` fails, and the whole node stops serving. Two limits prevent that:

    At 7/8 of the maximum   Ports close new connections. The rest is kept for the node's own, such as those of webhooks.
    At the maximum          A socket that cannot be watched is closed, as if the process had run out of descriptors.

Twisted's default reactor for Windows has the same maximum, but could not run handlers that use asyncio.
"""

from __future__ import annotations

import asyncio
import errno
import math
import selectors
from collections.abc import Callable
from typing import Any, Final

from twisted.internet import main
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.interfaces import IAddress, IListeningPort, IProtocol, IProtocolFactory
from twisted.logger import Logger
from twisted.protocols.policies import WrappingFactory

log = Logger()

ACCEPTING_SHARE: Final = 7 / 8
WARNING_INTERVAL_S: Final = 10.0


class _BoundedSelector(selectors.SelectSelector):
    """Refuses to watch more than ``sockets_max`` sockets, including those of asyncio libraries."""

    def __init__(self, sockets_max: int) -> None:
        super().__init__()
        self._sockets_max = sockets_max

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        if len(self.get_map()) >= self._sockets_max:
            raise OSError(errno.EMFILE, f"a node on Windows can have at most {self._sockets_max} sockets")
        return super().register(fileobj, events, data)


class _GatedFactory(WrappingFactory):
    """Makes a port close each new connection for which ``admits()`` is false. The protocols are not wrapped."""

    def __init__(self, factory: IProtocolFactory, admits: Callable[[], bool]) -> None:
        super().__init__(factory)  # type: ignore[no-untyped-call]
        self._admits = admits

    def doStart(self) -> None:
        self.wrappedFactory.doStart()

    def doStop(self) -> None:
        self.wrappedFactory.doStop()

    def buildProtocol(self, address: IAddress | None) -> Any:
        protocol: IProtocol | None = self.wrappedFactory.buildProtocol(address) if self._admits() else None
        return protocol


class WindowsReactor(AsyncioSelectorReactor):
    """An asyncio reactor that watches at most ``sockets_max`` sockets."""

    def __init__(self, sockets_max: int) -> None:
        self._selector = _BoundedSelector(sockets_max)
        self._accepting_sockets_max = int(sockets_max * ACCEPTING_SHARE)
        self._warned_at = -math.inf
        super().__init__(asyncio.SelectorEventLoop(self._selector))

    def listenTCP(self, port: int, factory: Any, backlog: int = 50, interface: str = "") -> IListeningPort:
        """Listen on a port that closes new connections while few sockets are left."""
        gated = _GatedFactory(factory, self._admits_connection)
        listening: IListeningPort = super().listenTCP(port, gated, backlog, interface)  # type: ignore[no-untyped-call]
        return listening

    def addReader(self, reader: Any) -> None:  # noqa: N802 - Twisted's name
        """Watch ``reader``, or disconnect it if there is no room."""
        self._watch(super().addReader, reader)

    def addWriter(self, writer: Any) -> None:  # noqa: N802 - Twisted's name
        """Watch ``writer``, or disconnect it if there is no room."""
        self._watch(super().addWriter, writer)

    def _watch(self, add: Callable[[Any], None], selectable: Any) -> None:
        try:
            add(selectable)
        except OSError as error:
            if error.errno != errno.EMFILE:
                raise
            self._warn_of_limit()
            # The caller may be in the middle of a write, and does not expect to be disconnected before it returns.
            self.callLater(0, self._disconnect_if_open, selectable, error)  # type: ignore[no-untyped-call]

    def _disconnect_if_open(self, selectable: Any, error: OSError) -> None:
        if selectable.fileno() != -1:
            self._disconnectSelectable(selectable, error, False)  # type: ignore[no-untyped-call]

    def _admits_connection(self) -> bool:
        if len(self._selector.get_map()) < self._accepting_sockets_max:
            return True
        self._warn_of_limit()
        return False

    def _warn_of_limit(self) -> None:
        if self.seconds() - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = self.seconds()
            log.warn(
                "connections are refused: a node on Windows serves about {limit} at most; for more, run it on Linux",
                limit=self._accepting_sockets_max,
            )


def install(sockets_max: int) -> None:
    """Install the reactor, and make its event loop asyncio's current one."""
    reactor = WindowsReactor(sockets_max)
    asyncio.set_event_loop(reactor._asyncioEventloop)
    main.installReactor(reactor)
