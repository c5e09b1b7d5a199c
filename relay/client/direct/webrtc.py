"""A direct path to a browser over a WebRTC data channel.

It uses aiortc, and exchanges the same signaling messages as the browser client's ``relay-direct.js``.

aiortc requires asyncio and is CPU-intensive. Each attempt therefore runs in a ``Peer``, which has its own thread and
event loop, even if the client also uses asyncio. A socket pair wakes the client's loop when that thread has events.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from relay.client.direct.interfaces import _DOUBTFUL_BEATS, BEAT_S, SILENT_BEATS, AttemptResult, PathOwner
from relay.client.direct.sequencing import Line, TextEncoding
from relay.client.direct.timers import Timers
from relay.client.runtime import Runtime
from relay.errors import RelayError, RemoteProtocolError
from relay.nat.ice.address_policy import scope_of

LINE_BYTES_MAX: Final = 60_000
"""Larger records go through the node, because some browsers cannot receive them in one message."""
ATTEMPT_BEATS_MAX: Final = 60
SIGNALS_MAX: Final = 256
"""The maximum number of signals per attempt. A browser has a few dozen ICE candidates at most."""
_PING: Final = "?"
_PONG: Final = "!"
_CANDIDATE_FIELDS_MIN: Final = 8

Json = dict[str, Any]
Servers = Callable[[], Awaitable[list[Json]]]
"""A coroutine function that returns ``RTCIceServer`` dictionaries."""


def may_probe(candidate: str) -> bool:
    """Return whether the address of an SDP candidate is safe to probe.

    As in hole punching, ordinary public addresses and private network addresses are safe. So are ``.local`` names.
    """
    fields = candidate.split()
    if len(fields) < _CANDIDATE_FIELDS_MIN:
        return False
    address = fields[4]
    return address.endswith(".local") or scope_of(address) in ("public", "private")


class Peer:
    """Runs an ``RTCPeerConnection`` in its own thread.

    ``back(what, value)`` is called in that thread, where ``what`` is ``signal``, ``message`` or ``failed``.
    """

    def __init__(self, calling: bool, back: Callable[[str, Any], None]) -> None:
        self._is_caller = calling
        self._notify = back
        self._loop = asyncio.SelectorEventLoop()
        self._signals: asyncio.Queue[Json | None] = asyncio.Queue()
        self._channel: Any = None
        self._task: asyncio.Task[None] | None = None

    def start(self, servers: list[Json]) -> None:
        """Start the thread."""
        self._task = self._loop.create_task(self._run(servers))
        threading.Thread(target=self._main, name="relay webrtc", daemon=True).start()

    def signal(self, signal: Json | None) -> None:
        """Pass on a signal from the browser, or None to close the connection."""
        self._call_in_thread(self._signals.put_nowait, signal)
        if signal is None and self._task is None:
            self._loop.close()

    def send(self, texts: list[str]) -> None:
        """Send messages on the data channel, if it is open."""
        self._call_in_thread(self._send, texts)

    def _call_in_thread(self, function: Callable[[Any], object], argument: object) -> None:
        with suppress(RuntimeError):  # The loop is closed, so the failure has already been reported.
            self._loop.call_soon_threadsafe(function, argument)

    def _main(self) -> None:
        assert self._task is not None
        with asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_until_complete(self._task)

    def _send(self, texts: list[str]) -> None:
        for text in texts:
            if self._channel is not None and self._channel.readyState == "open":
                self._channel.send(text)

    def _receive(self, data: str | bytes) -> None:
        if data == _PING:
            self._send([_PONG])
        else:
            self._notify("message", data)

    async def _run(self, servers: list[Json]) -> None:
        connection = None
        try:
            from aiortc import RTCConfiguration, RTCIceServer, RTCPeerConnection

            from relay.client.direct._turn_selection import put_reachable_turn_first

            servers = await put_reachable_turn_first(servers)
            # Always pass a list, even an empty one. Otherwise aiortc contacts a public STUN server.
            connection = RTCPeerConnection(RTCConfiguration([RTCIceServer(**server) for server in servers]))
            self._channel = channel = connection.createDataChannel("relay", negotiated=True, id=0)
            channel.on("open", lambda: self._send([_PING]))
            channel.on("message", self._receive)
            channel.on("close", lambda: self._notify("failed", None))

            if self._is_caller:
                await self._send_description(connection, await connection.createOffer())
            await self._process_signals(connection)
        except Exception as error:  # noqa: BLE001 - aiortc raises arbitrary exceptions for invalid signals
            self._notify("failed", error)
        finally:
            if connection is not None:
                await connection.close()

    async def _process_signals(self, connection: Any) -> None:
        from aiortc import RTCSessionDescription
        from aiortc.sdp import candidate_from_sdp

        candidates: list[Json] = []
        while (signal := await self._signals.get()) is not None:
            description = signal.get("description")
            if description:
                lines = description["sdp"].splitlines(keepends=True)
                sdp = "".join(line for line in lines if not line.startswith("a=candidate:") or may_probe(line))
                await connection.setRemoteDescription(RTCSessionDescription(sdp, description["type"]))
                if description["type"] == "offer":
                    await self._send_description(connection, await connection.createAnswer())
            elif signal.get("candidate") and may_probe(signal["candidate"]["candidate"]):
                candidates.append(signal["candidate"])

            while candidates and connection.remoteDescription is not None:
                init = candidates.pop()
                candidate = candidate_from_sdp(init["candidate"].removeprefix("candidate:"))
                candidate.sdpMid = init.get("sdpMid")
                candidate.sdpMLineIndex = init.get("sdpMLineIndex")
                await connection.addIceCandidate(candidate)

    async def _send_description(self, connection: Any, description: Any) -> None:
        await connection.setLocalDescription(description)
        local = connection.localDescription
        self._notify("signal", {"description": {"type": local.type, "sdp": local.sdp}})


class WebRtcPath:
    """A ``DirectPath`` over a WebRTC data channel."""

    def __init__(self, runtime: Runtime, calling: bool, servers: Servers, owner: PathOwner) -> None:
        self._runtime = runtime
        self._get_ice_servers = servers
        self._owner = owner
        self._peer = Peer(calling, self._notify)
        self._timers = Timers(runtime)
        self._encoding = TextEncoding()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._events: deque[tuple[str, Any]] = deque()
        self._unsent_records: list[str] = []
        self._started_at = runtime.now()
        self._signals = 0
        self._missed_heartbeats = 0
        self._is_open = False
        self._closed = False

    def start(self) -> None:
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._timers.keep("bell", self._runtime.watch(self._wake_reader.fileno(), self._process_events))
        self._timers.after("beat", BEAT_S, self._heartbeat)
        self._timers.keep("begin", self._runtime.spawn(self._start_peer()))

    def signalled(self, signal: Json) -> None:
        """Handle a signal from the browser. Raises ``RemoteProtocolError`` if there are too many."""
        self._signals += 1
        if self._signals > SIGNALS_MAX:
            raise RemoteProtocolError(f"more than {SIGNALS_MAX} signals in one attempt")
        self._peer.signal(signal)

    def write(self, line: Line) -> bool:
        """Buffer a record until the next ``flush``. Return False if it is too large for the data channel."""
        _, _, frame = line
        if len(frame) > LINE_BYTES_MAX:
            return False
        self._unsent_records.append(self._encoding.join([line]).decode())
        return True

    def flush(self) -> None:
        if self._unsent_records:
            self._peer.send(self._unsent_records)
            self._unsent_records = []

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._timers.stop()
            self._peer.signal(None)
            self._wake_reader.close()
            self._wake_writer.close()

    async def _start_peer(self) -> None:
        try:
            servers = await self._get_ice_servers()
        except RelayError:  # The node is unreachable; the next attempt retries.
            self._timers.after("beat", 0, self._fail)
        else:
            self._peer.start(servers)

    def _notify(self, kind: str, value: Any) -> None:
        """Queue an event and wake the client's loop. This runs in the ``Peer`` thread."""
        self._events.append((kind, value))
        with suppress(OSError):  # A wake-up is already pending, or the socket is closed.
            self._wake_writer.send(b"!")

    def _process_events(self) -> None:
        with suppress(BlockingIOError):
            self._wake_reader.recv(65_536)

        for _ in range(len(self._events)):
            kind, value = self._events.popleft()
            if self._closed:
                return
            if kind == "signal":
                self._owner.signal(value)
            elif kind == "message":
                self._handle_message(value)
            else:
                if value is not None:
                    self._runtime.report("the direct path to a browser", value)
                self._fail()

    def _handle_message(self, data: str | bytes) -> None:
        if data == _PONG:
            self._missed_heartbeats = 0
            if not self._is_open:
                self._is_open = True
                self._owner.tried(
                    AttemptResult(opened=True, method="webrtc", seconds=self._runtime.now() - self._started_at)
                )
            return

        try:
            records = self._encoding.split(data.encode() if isinstance(data, str) else data)
        except RemoteProtocolError:
            self._fail()
        else:
            self._owner.heard(records)

    def _heartbeat(self) -> None:
        if self._is_open and self._missed_heartbeats == _DOUBTFUL_BEATS:
            self._owner.probe_node()
        self._missed_heartbeats += 1
        if self._missed_heartbeats > (SILENT_BEATS if self._is_open else ATTEMPT_BEATS_MAX):
            self._fail()
        else:
            self._peer.send([_PING])
            self._timers.after("beat", BEAT_S, self._heartbeat)

    def _fail(self) -> None:
        self.close()
        if self._is_open:
            self._owner.broken()
        else:
            self._owner.tried(
                AttemptResult(opened=False, method="webrtc", seconds=self._runtime.now() - self._started_at)
            )
