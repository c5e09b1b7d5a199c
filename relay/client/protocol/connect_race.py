"""Races several transports to one server with staggered starts, as in RFC 8305 ("Happy Eyeballs").

    waiting ── begin ──▶ running ── the server responds ──▶ winner; the other attempts return to waiting
                           └── lost or timed out ──▶ out

A network may silently block UDP, so the client tries several transports and uses the first that gets a response. It
sends its handshake request (the hello) only on that winning transport, to avoid creating two sessions. KCP is an
exception: it has no handshake of its own, so sending the hello is the only way to get a response.

During an outage, a pending TCP connection attempt retries at longer and longer intervals, so it is slow to notice that
the network has recovered. After its connection has fallen silent, the client therefore starts an additional attempt
every ``AGAIN_S`` seconds on transports that are based on TCP. It does not after a close or a reset. The network works
then, and the extra TLS handshakes would keep a busy server from ever finishing one in time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.effects import Changed, Chosen, Connect, Effect, Hangup
from relay.client.protocol.reconnect import Address

AGAIN_S: Final = 2.5
STREAMS: Final = ("tcp", "tls", "ws", "wss")
_INF = float("inf")


class ConnectRace:
    """The concurrent connection attempts of one client.

    Attributes:
        running: The address of each running attempt, by attempt number.
        attempt: The number of the newest attempt, or of the winner.
        way: The address of that attempt.
        next_at: When to start another attempt.
        deadline: When to abandon all running attempts.
    """

    __slots__ = (
        "_attempt_count",
        "_attempt_deadlines",
        "_effects",
        "_failure_reasons",
        "_may_retry",
        "_options",
        "_waiting",
        "attempt",
        "deadline",
        "greeted",
        "next_at",
        "running",
        "way",
    )

    def __init__(self, way: Address, options: ClientOptions, effects: list[Effect]) -> None:
        self.attempt = 0
        self.way = way
        self.running: dict[int, Address] = {}
        self.greeted: set[int] = set()
        """Attempts on which the hello was sent before the server responded."""
        self.next_at = _INF
        self.deadline = _INF
        self._may_retry = False
        self._attempt_deadlines: dict[int, float] = {}
        """For each attempt, the time by which the server's handshake response must arrive."""
        self._attempt_count = 0
        self._options = options
        self._effects = effects
        self._waiting: deque[Address] = deque()
        self._failure_reasons: list[str] = []

    def open(self, ways: Iterable[Address], now: float, again: bool = False) -> None:
        """Start a race between the addresses ``ways``, of which there must be at least one.

        If ``again`` is true, an additional TCP attempt is started every ``AGAIN_S`` seconds.
        """
        self._may_retry = again
        self._waiting = deque(ways)
        self._attempt_deadlines.clear()
        self._failure_reasons = []
        self.begin(now)

    def begin(self, now: float) -> None:
        """Start an attempt on the next waiting address or, if none is waiting, on the address tried most recently."""
        self._attempt_count += 1
        self.attempt = self._attempt_count
        deadline = self._attempt_deadlines[self.attempt] = now + self._options.connect_timeout_s
        if self._waiting:
            self.way = self._waiting.popleft()
            self.deadline = deadline
            self._effects.append(Changed("connecting", self.way))
        self.running[self.attempt] = self.way

        self.next_at = _INF
        if self._waiting:
            self.next_at = now + self._options.fallback_delay_s
        elif self._may_retry and self.way.scheme in STREAMS and now + AGAIN_S < self.deadline:
            self.next_at = now + AGAIN_S
        self._effects.append(Connect(self.attempt, self.way))

    def spread(self, attempt: int, places: Sequence[str], now: float) -> None:
        """Handle a host name that resolved to several IP addresses, ``places``.

        ``attempt`` is already trying the first address. Queue an attempt for each of the others.
        """
        address = self.running.get(attempt)
        if address is not None and not address.at:
            first, *others = (msgspec.structs.replace(address, at=ip) for ip in places)
            self.running[attempt] = first
            if self.way is address:
                self.way = first
            self._waiting.extendleft(reversed(others))
            self.next_at = now + self._options.fallback_delay_s

    def win(self, attempt: int) -> None:
        """Make ``attempt`` the winner and abort the others.

        The aborted attempts are retried if the winner's handshake fails.
        """
        self.way = self.running.pop(attempt)
        self.attempt = attempt
        self.deadline = self._attempt_deadlines[attempt]

        self._effects.append(Chosen(attempt))
        self._effects.extend(Hangup(other, abort=True) for other in self.running)
        self._waiting.extendleft(address for address in reversed(self.running.values()) if address != self.way)
        self.running = {}
        self.greeted.clear()
        self.next_at = _INF

    def out(self, attempt: int, reason: str) -> None:
        """Record the failure of a running attempt or of the winner."""
        address = self.running.pop(attempt, self.way)
        self.greeted.discard(attempt)
        label = f"{address} ({address.at})" if address.at else str(address)
        self._failure_reasons.append(f"{label}: {reason}")

    def give_up(self, reason: str) -> None:
        """Abort all running attempts."""
        for attempt in list(self.running):
            self._effects.append(Hangup(attempt, abort=True))
            self.out(attempt, reason)

    def proceed(self, now: float) -> str:
        """Start the next attempt after a failure.

        Return "" if the race continues. If every attempt has failed, return the reasons.
        """
        if self._waiting:
            self.begin(now)
        elif not self.running:
            reasons = list(dict.fromkeys(self._failure_reasons))
            return "; ".join(reasons) if len(reasons) > 1 else reasons[0].removeprefix(f"{self.way}: ")
        return ""
