"""A simulated network between two KCP sessions, with loss, duplication, delay, reordering and noise."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from typing import Final

import attrs

from relay.wire.kcp.ciphers import cipher_of
from relay.wire.kcp.options import KcpOptions
from relay.wire.kcp.session import KcpSession

KEY: Final = bytes(range(32))


@attrs.frozen
class Weather:
    """Network conditions: fault probabilities from 0 to 1, a one-way delay, and random jitter that reorders packets."""

    loss: float = 0.0
    twice: float = 0.0
    noise: float = 0.0
    delay_ms: int = 10
    jitter_ms: int = 0


class Pair:
    """Two KCP sessions, ``left`` and ``right``, joined by a simulated network whose time is ``now``.

    ``at_step(pair)`` runs at each step. With ``steady``, there is a step every millisecond; otherwise, one per event.
    """

    def __init__(
        self, options: KcpOptions, weather: Weather, seed: int, cipher: str = "null", other: KcpOptions | None = None
    ) -> None:
        self.random = random.Random(seed)
        self.weather = weather
        packet_cipher = cipher_of(cipher, KEY)
        self.left = KcpSession(7, options, packet_cipher, self.random.randbytes)
        self.right = KcpSession(7, other or options, packet_cipher, self.random.randbytes)
        self.now = 0
        self.datagrams = 0
        self.steady = False
        self.at_step: Callable[[Pair], None] | None = None
        self._way: list[tuple[int, int, KcpSession, bytes]] = []

    def step(self) -> None:
        """Send what is due on each side, advance the time, and deliver what has arrived."""
        if self.at_step is not None:
            self.at_step(self)
        for sender, receiver in ((self.left, self.right), (self.right, self.left)):
            for datagram in sender.flush(self.now):
                self._send(receiver, datagram)
        self.now = self.now + 1 if self.steady else self._next()
        while self._way and self._way[0][0] <= self.now:
            _, _, receiver, datagram = heapq.heappop(self._way)
            receiver.receive_datagram(datagram, self.now)

    def _next(self) -> int:
        """Return the time of the next arrival or timer."""
        due = [due for due in (self.left.next_timer(), self.right.next_timer()) if due is not None]
        if self._way:
            due.append(self._way[0][0])
        return max(self.now + 1, min(due, default=0))

    def run(self, until: Callable[[], bool], within_ms: int) -> bool:
        """Step until ``until()`` is true. Return False if that takes longer than ``within_ms``."""
        end = self.now + within_ms
        while not until():
            if self.now >= end:
                return False
            self.step()
        return True

    def _send(self, receiver: KcpSession, datagram: bytes) -> None:
        self.datagrams += 1
        chance = self.random.random
        weather = self.weather
        if chance() < weather.loss:
            return
        if chance() < weather.noise:
            at = self.random.randrange(len(datagram))
            datagram = datagram[:at] + self.random.randbytes(1) + datagram[at + 1 :]
        for _ in range(2 if chance() < weather.twice else 1):
            due = self.now + weather.delay_ms + self.random.randrange(weather.jitter_ms + 1)
            heapq.heappush(self._way, (due, self.datagrams * 2 + _, receiver, datagram))
