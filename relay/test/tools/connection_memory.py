"""Measures the memory and CPU time that an idle connection costs, by transport and reactor.

    python -m relay.test.tools.connection_memory [--connections 5000] [--transport ws|tcp] [--reactor epoll|uv]

The clients run in a separate process on loopback. A stub core only holds the connections, so the result covers the
transport and protocol layers but not sessions.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import resource
import signal
import socket
import time
from typing import Any

from twisted.application.reactors import installReactor
from zope.interface import implementer

from relay.config import Limits, Listener, Slow, Timing
from relay.core.sessions.send_buffer import Flusher
from relay.errors import RelayError
from relay.http.site import Site
from relay.interfaces import IAdmission, IConnection, IPeer
from relay.protocols.listener import ListenerService
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds
from relay.wire.runs import Run

HEAD = (
    b"GET /ws HTTP/1.1\r\nHost: 127.0.0.1:8080\r\nUser-Agent: Mozilla/5.0 (X11; Linux x86_64)\r\n"
    b"Accept-Language: en\r\nOrigin: http://127.0.0.1:8080\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: relay.v1.bin\r\n"
    b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n"
    b"Sec-WebSocket-Key: AQIDBAUGBwgJCgsMDQ4PEC==\r\n\r\n"
)
OPENING = {"ws": HEAD, "tcp": kinds.PREFACE}
POLL_S = 0.05


@implementer(IConnection)
class Kept:
    """A stub connection that only holds its peer."""

    __slots__ = ("heard", "peer")

    def __init__(self, peer: IPeer) -> None:
        self.peer = peer
        self.heard = False

    def run_length(self, run: Run) -> int:
        """Take one message at a time."""
        return 1

    def receive_run(self, run: Run) -> None:
        """Ignore a message."""

    def failed(self, error: RelayError) -> None:
        """Ignore an error."""

    def lost(self, text: str, clean: bool) -> None:
        """Ignore the loss of the connection."""


@implementer(IAdmission)
class Keeper:
    """A stub core that admits every connection and keeps a reference to it."""

    def __init__(self) -> None:
        self.kept: list[Kept] = []

    def admit(self, address: str, listener: str) -> int:
        """Admit every address."""
        return 0

    def connected(self, peer: IPeer) -> IConnection:
        """Create and store a connection for ``peer``."""
        self.kept.append(Kept(peer))
        return self.kept[-1]


def resident_bytes() -> int:
    """Return this process's resident memory."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


def call(port: int, count: int, opening: bytes) -> int:
    """Fork a process that opens ``count`` connections in sequence and holds them open. Return its PID."""
    pid = os.fork()
    if pid:
        return pid
    try:
        opened = []
        for _ in range(count):
            opened.append(socket.create_connection(("127.0.0.1", port)))
            opened[-1].sendall(opening)
        signal.pause()
    finally:
        os._exit(0)


def measure(reactor: Any, count: int, transport: str) -> str:
    """Open ``count`` connections, and return a line that reports their cost."""
    keeper = Keeper()
    wheel = TimerWheel(reactor)
    wheel.start()
    listener = Listener(name="t", address="tcp:0:interface=127.0.0.1", protocols=("relay", "http", "websocket"))
    flusher = Flusher(lambda function: reactor.callLater(0, function))
    service = ListenerService(listener, reactor, keeper, flusher, wheel, Limits(), Timing(), Slow(), Site())
    service.startService()
    figures: list[str] = []

    def begin() -> None:
        pid = call(service.port(), count, OPENING[transport])
        gc.collect()
        look(pid, resident_bytes(), time.process_time())

    def look(pid: int, bytes_before: int, time_before: float) -> None:
        if len(keeper.kept) < count:
            reactor.callLater(POLL_S, look, pid, bytes_before, time_before)
            return
        spent = (time.process_time() - time_before) / count
        gc.collect()
        each = (resident_bytes() - bytes_before) // count
        figures.append(f"{count} idle {transport} connections: {each} bytes and {spent * 1e6:.0f} us each")
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        reactor.stop()

    reactor.callWhenRunning(begin)
    reactor.run()
    return figures[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--connections", type=int, default=5000)
    parser.add_argument("--transport", choices=sorted(OPENING), default="ws")
    parser.add_argument("--reactor", default="epoll")
    options = parser.parse_args()
    with contextlib.suppress(ValueError, OSError):
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    installReactor(options.reactor)
    from twisted.internet import reactor

    print(f"{options.reactor}: {measure(reactor, options.connections, options.transport)}")


if __name__ == "__main__":
    main()
