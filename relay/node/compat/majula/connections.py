"""Connections of the core that no listener has accepted: a member's, which has no bytes, and a dialled link."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from relay.client.protocol.reconnect import Address, parse
from relay.client.runtime import Runtime, Task, Transport
from relay.dialects.base import DialectProtocol
from relay.dialects.majula.link import MajulaLinkProtocol
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.util.backoff import Backoff

REDIAL_S_MIN: Final = 0.1
"""Doubled after each failure, up to ``majula.idle_timeout_s``."""
KCP: Final = (("cipher", "null"), ("error_correction", "10/3"))
"""As Majula's nodes have it."""


class NullTransport:
    """The transport of ``machine``, on which nothing is written. ``stream`` leads to the core."""

    def __init__(
        self, entrance: ListenerContext, machine: DialectProtocol, host: str = "", label: str = "majula"
    ) -> None:
        self._entrance = entrance
        self._host = host
        self._over = False
        self._producer: Any = None
        self.stream = DialectStreamProtocol(
            entrance, Peer(PendingConnection(entrance, None, host), self, label, machine), machine
        )

    def start(self) -> None:
        """Connect it to the core."""
        self._entrance.arrive(self._host)
        self.stream.makeConnection(self)

    def end(self, reason: str) -> None:
        """It is gone."""
        if not self._over:
            self._over = True
            self.stream.connectionLost(Failure(ConnectionDone(reason)))

    def writable(self, yes: bool) -> None:
        """What is below takes more, or not."""
        if self._producer is not None:
            (self._producer.resumeProducing if yes else self._producer.pauseProducing)()

    # --- StreamTransport --------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Nobody reads."""

    def loseConnection(self) -> None:
        """End in the next turn."""
        self._entrance.clock.callLater(0, self.end, "closed")

    def abortConnection(self) -> None:
        """As ``loseConnection``."""
        self.loseConnection()

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Tell it when to pause."""
        self._producer = producer

    def unregisterProducer(self) -> None:
        """Tell nobody."""
        self._producer = None

    def pauseProducing(self) -> None:
        """What comes meanwhile waits in the core, within its limits."""

    def resumeProducing(self) -> None:
        """Nothing was paused."""


class _Outside(NullTransport):
    """The transport of a dialled link."""

    def __init__(self, entrance: ListenerContext, link: MajulaLinkProtocol, address: Address, below: Transport) -> None:
        self._below = below
        super().__init__(entrance, link, address.host, address.scheme)

    def write(self, data: bytes) -> None:
        self._below.write(data)

    def loseConnection(self) -> None:
        self._below.close()

    def abortConnection(self) -> None:
        self._below.abort()


class PeerDialer:
    """Keeps a link to ``peer``. To the client's ``Runtime``, which knows TCP and KCP, it is a ``Line``."""

    def __init__(self, entrance: ListenerContext, runtime: Runtime, peer: str, timeout_s: float) -> None:
        self._entrance = entrance
        self._runtime = runtime
        self._address = replace(parse(peer), kcp=KCP)
        self._timeout_s = timeout_s
        self._backoff = Backoff(REDIAL_S_MIN, timeout_s)
        self._timer: Task | None = None
        self._attempt: Task | None = None
        self._open: tuple[MajulaLinkProtocol, _Outside] | None = None
        self._stopped = False

    def dial(self) -> None:
        """Begin an attempt, which may take ``timeout_s``."""
        self._after(self._timeout_s, self._late)
        self._attempt = self._runtime.open(self._address, self)  # type: ignore[arg-type]  # see the class

    def stop(self) -> None:
        """Dial no more; the core closes a link that is open."""
        self._stopped = True
        self._cancel()
        if self._open is None and self._attempt is not None:
            self._attempt.cancel()

    # --- Line -------------------------------------------------------------------------------------------------------

    def opened(self, transport: Transport, reached: bool = True) -> None:
        """From now on the core watches the time."""
        self._cancel()
        link = MajulaLinkProtocol(self._entrance, dialled=True)
        self._open = link, _Outside(self._entrance, link, self._address, transport)
        self._open[1].start()

    def received(self, data: bytes) -> None:
        """Bytes came."""
        if self._open is not None:
            self._open[1].stream.dataReceived(data)

    def writable(self, yes: bool) -> None:
        """The transport takes more, or not."""
        if self._open is not None:
            self._open[1].writable(yes)

    def reached(self) -> None:
        """The register says more."""

    def told(self, places: Sequence[str] = ()) -> None:
        """Further addresses and the network's hints are not used."""

    def lost(self, reason: str) -> None:
        """The attempt or the link has ended."""
        was, self._open = self._open, None
        if was is not None:
            link, transport = was
            transport.end(reason)
            reason = str(link.failed or reason)
            if link.heard:
                self._backoff.reset()
        if not self._stopped:
            self._entrance.warn(str(self._address), f"no link to {self._address}, dialling again: {reason}")
            self._after(self._backoff.next_s(), self.dial)

    def _late(self) -> None:
        assert self._attempt is not None
        self.lost("no connection in time (majula.idle_timeout_s)")
        self._attempt.cancel()

    def _after(self, delay_s: float, function: Callable[[], None]) -> None:
        self._cancel()
        self._timer = self._runtime.call_at(self._runtime.now() + delay_s, function)

    def _cancel(self) -> None:
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
