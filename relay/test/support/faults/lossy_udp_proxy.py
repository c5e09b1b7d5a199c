"""A UDP proxy that simulates a bad network with loss, duplication, reordering, address changes and outages.

It runs on the caller's asyncio loop, and has the same methods as ``lossy_tcp_proxy.BadNetwork``. Like a NAT, it gives
each source address a flow with its own socket to the target, which expires after ``FORGET_S`` of silence. ``break_one``
injects one of these faults:

- *rebind*: the flow gets a new socket, so the target sees a new address.
- *silence*: the flow drops everything for a few seconds.
- *gone*: the flow drops everything permanently, so the client must reconnect from another port.

Each socket is drained, up to ``READS_MAX`` datagrams per loop iteration, because asyncio's own endpoints read only one
and lose the rest under load. ``dropped`` counts the datagrams that the kernel dropped anyway.
"""

from __future__ import annotations

import asyncio
import random
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final

LOSS: Final = 0.02
TWICE: Final = 0.01
LATE: Final = 0.05
LATE_S_MAX: Final = 0.03
SILENCE_S_MAX: Final = 3.0
BUFFER_BYTES: Final = 4_194_304
READS_MAX: Final = 256
FORGET_S: Final = 60.0
FORGET_FROM: Final = 256  # flows
ENDS: Final = ("rebind", "silence", "gone")

_DATAGRAM_BYTES_MAX: Final = 65_535
_SO_RCVBUFFORCE: Final = 33
_SO_MEMINFO: Final = 55
_MEMINFO: Final = struct.Struct("9I")  # the last field is the drop count

Place = tuple[str, int]


class Socket:
    """A UDP socket on the running loop; ``received(data, place)`` is called for each datagram."""

    def __init__(self, received: Callable[[bytes, Place], object]) -> None:
        self._received = received
        self._loop = asyncio.get_running_loop()
        sock = self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.setblocking(False)
        try:
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER_BYTES)
        except OSError:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        sock.bind(("127.0.0.1", 0))
        self.port: int = sock.getsockname()[1]
        self.unsent = 0
        self._loop.add_reader(sock, self._read)

    def _read(self) -> None:
        for _ in range(READS_MAX):
            try:
                data, place = self._socket.recvfrom(_DATAGRAM_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                continue  # an earlier datagram hit a closed port; a real network would stay silent
            self._received(data, place)

    def send(self, data: bytes, place: Place) -> None:
        """Send a datagram, or count it as unsent if the socket's buffer is full."""
        try:
            self._socket.sendto(data, place)
        except BlockingIOError:
            self.unsent += 1
        except OSError:
            pass  # an earlier datagram hit a closed port

    @property
    def dropped(self) -> int:
        """The number of datagrams lost to full kernel buffers."""
        with suppress(OSError):
            return self.unsent + int(
                _MEMINFO.unpack(self._socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size))[-1]
            )
        return self.unsent

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._socket.close()


class Flow:
    """One client's flow through the proxy, with its own socket to the target."""

    def __init__(self, network: BadDatagrams, place: Place) -> None:
        self.network = network
        self.place = place
        self.silent_until = 0.0
        self.heard_at = 0.0
        self.far = Socket(self._received)

    def rebind(self) -> None:
        """Switch to a new socket, so that the target sees a new source address."""
        self.close()
        self.far = Socket(self._received)

    def close(self) -> None:
        self.network.dropped += self.far.dropped
        self.far.close()

    def _received(self, data: bytes, _: Place) -> None:
        self.network.carry(self, data, up=False)


class BadDatagrams:
    """Forwards datagrams from a free ``port`` to ``target``. ``lost_bytes`` counts the discarded bytes."""

    def __init__(self, target: Place, seed: int = 1) -> None:
        self.target = target
        self.port = 0
        self.lost_bytes = 0
        self.breaks = 0
        self.dropped = 0
        """Datagrams that the kernel dropped. A flow's count is added when it closes."""
        self.rng = random.Random(seed)
        self._near: Socket | None = None
        self._flows: dict[Place, Flow] = {}
        self._forget_from = FORGET_FROM

    @property
    def links(self) -> set[Flow]:
        """The flows that are not permanently silenced."""
        return {flow for flow in self._flows.values() if flow.silent_until != float("inf")}

    async def start(self) -> None:
        """Start listening."""
        self._near = Socket(self._from_client)
        self.port = self._near.port

    async def stop(self) -> None:
        """Close all sockets."""
        if self._near is not None:
            self.dropped += self._near.dropped
            self._near.close()
            self._near = None
        for flow in self._flows.values():
            flow.close()
        self._flows.clear()

    def break_one(self, link: Flow, swallow: int) -> None:
        """Inject one of the faults in ``ENDS``, selected by ``swallow``."""
        self.breaks += 1
        what = ENDS[swallow % len(ENDS)]
        if what == "rebind":
            link.rebind()
        elif what == "silence":
            silence_s = self.rng.uniform(0.1, SILENCE_S_MAX)
            link.silent_until = max(link.silent_until, asyncio.get_running_loop().time() + silence_s)
        else:
            link.silent_until = float("inf")

    def carry(self, flow: Flow, data: bytes, up: bool) -> None:
        """Forward a datagram, randomly dropping, duplicating or delaying it."""
        loop = asyncio.get_running_loop()
        rng = self.rng
        if loop.time() < flow.silent_until or rng.random() < LOSS:
            self.lost_bytes += len(data)
            return
        for _ in range(2 if rng.random() < TWICE else 1):
            if rng.random() < LATE:
                loop.call_later(rng.random() * LATE_S_MAX, self._deliver, flow, data, up)
            else:
                self._deliver(flow, data, up)

    def _deliver(self, flow: Flow, data: bytes, up: bool) -> None:
        if self._near is None:
            return
        if up:
            flow.far.send(data, self.target)
        else:
            self._near.send(data, flow.place)

    def _forget(self, now: float) -> None:
        """Expire idle flows. This runs each time the number of flows has doubled."""
        for flow in [flow for flow in self._flows.values() if now - flow.heard_at > FORGET_S]:
            del self._flows[flow.place]
            flow.close()
        self._forget_from = max(FORGET_FROM, 2 * len(self._flows))

    def _from_client(self, data: bytes, place: Place) -> None:
        now = asyncio.get_running_loop().time()
        flow = self._flows.get(place)
        if flow is None:
            if len(self._flows) >= self._forget_from:
                self._forget(now)
            flow = self._flows[place] = Flow(self, place)
        flow.heard_at = now
        self.carry(flow, data, up=True)
