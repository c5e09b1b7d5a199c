"""One connection that speaks HTTP/2, by ``h2``: its calls, their flow control, and what keeps a client within bounds.

    dataReceived ─▶ h2 ─▶ events ─▶ Call ─▶ receiver        one write at the end, for all that was answered meanwhile
    Call.write ─▶ pump ─▶ h2, as far as the windows allow, and not while the transport takes no more

Limits that h2 does not have are here: frames that only make work (pings, settings, window updates, requests that are
reset) are counted, and too many without an answer or data between them end the connection; while the transport takes no
more, nothing is read, so that answers to such frames cannot pile up.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from h2 import events
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from hyperframe.frame import GoAwayFrame
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.http.head import ParsedHead
from relay.http.message import HeadCache, Headers, HttpPeer, Request
from relay.http2 import status
from relay.http2.call import GrpcCall, timeout_s
from relay.http2.flow_control import SendScheduler
from relay.http2.h2_tuning import WINDOW_BYTES, FrameSizeGuard, Http2Options, machine
from relay.util.timer_wheel import TimerEntry, TimerWheel

log = Logger(namespace="relay.protocols.http2")

PIECE_BYTES: Final = 16_384
LOOK_S: Final = 10.0
"""How often a connection looks after its calls."""
GRPC: Final = b"application/grpc"
TIMEOUT: Final = b"grpc-timeout"
PING: Final = b"sessions"
BODIES_BYTES_MAX: Final = 8_388_608
"""Of the requests on a connection that are under way, beyond the first window of each. They are kept until they are
whole, before anybody knows who asks: without this a client could have each of its calls keep the largest of them."""

Answering = Callable[[GrpcCall], Any]
"""The receiver of a call (an ``IProtocol``). Raises ``status.Ended``. Any: zope interfaces are not mypy's."""


@implementer(IProtocol)
class Http2Connection(TimerEntry):
    """See the module. ``answering`` gives what answers a call, ``lost()`` is called at the end."""

    __slots__ = (
        "_answering", "_bodies", "_busy", "_calls", "_client", "_closing", "_flow", "_freed", "_h2", "_idle_looks",
        "_known", "_leaving", "_lengths", "_lost", "_options", "_transport", "_unread", "wheel",
    )  # fmt: skip

    def __init__(
        self, answering: Answering, client: HttpPeer, options: Http2Options, wheel: TimerWheel, lost: Callable[[], None]
    ) -> None:
        super().__init__()
        self._answering = answering
        self._client = client
        self._options = options
        self._lost = lost
        self.wheel = wheel
        self._transport: Any = None
        self._calls: dict[int, GrpcCall] = {}
        self._unread = 0
        self._bodies: dict[GrpcCall, int] = {}
        """What was let in of each request beyond its first window, the oldest first."""
        self._freed = False
        self._busy = self._closing = self._leaving = False
        self._idle_looks = 0
        self._known: HeadCache | None = None
        self._lengths = FrameSizeGuard()
        self._h2 = machine(options)
        self._flow = SendScheduler(self._h2, self._over, self._flush)

    # --- for calls ------------------------------------------------------------------------------------------------

    def pump(self, call: GrpcCall) -> None:
        """Send what the client takes of ``call``, and its end when that was all."""
        if not self._closing:
            self._flow.send(call)
            self._flush()

    def read(self, call: GrpcCall) -> None:
        """What came for ``call`` was taken: the client may send as much again, when there is room for that."""
        taken = call.unread
        if taken <= WINDOW_BYTES // 2 or call.ended or call.over or self._closing:
            return
        if call.lasting or _has_room(self._bodies, call, taken):
            call.unread = 0
            self._h2.increment_flow_control_window(taken, call.number)
            self._flush()

    def reset(self, call: GrpcCall, code: int) -> None:
        """End ``call`` at once."""
        if not self._closing:
            self._h2.reset_stream(call.number, code)
        self._forget(call)
        call.lost()
        self._flush()

    def leave(self) -> None:
        """Take no new calls, and close behind the last one."""
        if self._closing or self._leaving:
            return
        if not self._calls:
            self._close()
            return
        self._leaving = True
        self._flush()
        # Not by h2, which would say nothing more after it.
        assert self._transport is not None
        self._transport.write(GoAwayFrame(0, self._h2.highest_inbound_stream_id).serialize())

    # --- inside ---------------------------------------------------------------------------------------------------

    def _over(self, call: GrpcCall) -> None:
        """Everything is said; a client that is still sending need not go on."""
        if not call.ended:
            self._h2.reset_stream(call.number, ErrorCodes.NO_ERROR)
        self._forget(call)
        call.lost(clean=True)

    def _forget(self, call: GrpcCall) -> None:
        self._calls.pop(call.number, None)
        self._flow.waiting.pop(call, None)
        self._freed |= self._bodies.pop(call, None) is not None
        if self._leaving and not self._calls:
            self.wheel.after(0.0, self._close)  # behind its trailers

    def _flush(self) -> None:
        """Write what h2 has made; while bytes of the client are looked at, that is done once behind them."""
        if self._busy or self._transport is None:
            return
        if self._freed and not self._closing:
            self._freed = False
            for call in list(self._bodies):
                self.read(call)
        data = self._h2.data_to_send()
        if data:
            self._transport.write(data)

    def _close(self, code: int = ErrorCodes.NO_ERROR, sentence: str = "") -> None:
        """Say goodbye, and why."""
        if self._transport is None or self._closing:
            return
        self._closing = True
        self._busy = False
        with suppress(ProtocolError):  # h2 has said it already
            self._h2.close_connection(code, sentence.encode() or None)
        self._flush()
        self._transport.unregisterProducer()
        self._transport.loseConnection()

    # --- what comes -----------------------------------------------------------------------------------------------

    def _take(self, found: list[events.Event]) -> None:
        """Handle events. h2 knows all of them already: nothing can be sent to a call that a later one resets."""
        ended: set[int] = set()
        for event in found:
            if type(event) is events.StreamReset:
                ended.add(event.stream_id)
                self._flow.idle_frames += 1
                if (call := self._calls.get(event.stream_id)) is not None:
                    self._forget(call)
                    call.lost(clean=True)
            elif type(event) is events.ConnectionTerminated:
                self._close()
                return
        for event in found:
            handle = self._HANDLERS.get(type(event))
            if handle is None:
                self._flow.idle_frames += 1
            elif not ended or getattr(event, "stream_id", 0) not in ended or type(event) is events.DataReceived:
                handle(self, event)

    def _begin(self, event: events.RequestReceived) -> None:
        if self._leaving:
            self._h2.reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)
            return
        request = _request(event.headers, self._client, self._known)
        self._known = request.known
        call = GrpcCall(self, event.stream_id, request)
        self._calls[call.number] = call
        if not (request.get(b"content-type") or b"").startswith(GRPC) or request.method != "POST":
            _say_where(self._h2, call.number)
            self._over(call)
            return
        try:
            timeout = request.get(TIMEOUT)
            if timeout is not None:
                call.timeout_s = timeout_s(timeout)
            receiver = self._answering(call)
        except status.GrpcError as error:
            call.finish(error.code, error.sentence, error.trailers)
            return
        call.receiver = receiver
        receiver.makeConnection(call)

    def _data(self, event: events.DataReceived) -> None:
        taken = event.flow_controlled_length
        self._unread += taken
        if self._unread > WINDOW_BYTES // 2:
            self._h2.increment_flow_control_window(self._unread)
            self._unread = 0
        if not event.data and event.stream_ended is None:
            self._flow.idle_frames += 1
        call = self._calls.get(event.stream_id)
        if call is not None:
            call.received(event.data, taken)

    def _opened(self, event: events.WindowUpdated | events.RemoteSettingsChanged) -> None:
        """The client takes more of one call, or of all."""
        self._flow.idle_frames += 1
        number = getattr(event, "stream_id", 0)
        if not number:
            self._flow.go_on()
        elif (call := self._calls.get(number)) is not None and call in self._flow.waiting:
            self._flow.send(call)

    def _lives(self, event: events.PingAckReceived) -> None:
        """So do the client's sessions."""
        self._flow.idle_frames += 1  # nobody has to have asked
        for call in list(self._calls.values()):
            if call.lasting:
                call.receiver.heard()

    def _complete(self, event: events.StreamEnded) -> None:
        if (call := self._calls.get(event.stream_id)) is not None:
            call.complete()

    _HANDLERS: Final[dict[type, Callable[[Any, Any], None]]] = {
        events.RequestReceived: _begin, events.DataReceived: _data, events.StreamEnded: _complete,
        events.WindowUpdated: _opened, events.RemoteSettingsChanged: _opened,
        events.PingAckReceived: _lives,
    }  # fmt: skip

    # --- IProtocol ------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self._transport = self._flow.transport = transport
        self.connectionMade()

    def connectionMade(self) -> None:
        """Say what holds here."""
        self._transport.registerProducer(self._flow, True)
        self._h2.initiate_connection()
        if self._options.calls_max > 1:
            self._h2.increment_flow_control_window((self._options.calls_max - 1) * WINDOW_BYTES)
        self._flush()
        self.wheel.add(self, LOOK_S)

    def dataReceived(self, data: bytes) -> None:
        """Hand on what is in it, then write all that was answered at once."""
        if self._closing:
            return
        self._busy = True
        try:
            self._lengths.check(data)
            for at in range(0, len(data), PIECE_BYTES):
                self._take(self._h2.receive_data(data[at : at + PIECE_BYTES] if len(data) > PIECE_BYTES else data))
                if self._flow.idle_frames > self._options.idle_frames_max:
                    self._close(ErrorCodes.ENHANCE_YOUR_CALM, "too many frames without a request or data")
                    return
                if self._closing or self._transport is None:
                    return
        except ProtocolError as error:
            log.debug("{host!r} broke HTTP/2: {error}", host=self._client.host, error=str(error))
            self._close(ErrorCodes.PROTOCOL_ERROR, str(error))
        except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
            log.failure("an HTTP/2 connection from {host!r} met an error", host=self._client.host)
            if self._transport is not None:
                self._transport.abortConnection()
        finally:
            self._busy = False
        self._flush()

    def connectionLost(self, reason: Failure) -> None:
        """All calls end."""
        self._closing = True
        self._transport = self._flow.transport = None
        self.cancel()
        calls, self._calls = self._calls, {}
        self._flow.waiting.clear()
        self._bodies.clear()
        clean = reason.check(ConnectionDone) is not None
        for call in calls.values():
            call.lost(clean)
        lost, self._lost = self._lost, _nothing
        lost()

    # --- Timed ----------------------------------------------------------------------------------------------------

    def expire(self) -> None:
        """Look after the calls: who takes nothing of an answer for long does not want it."""
        if self._closing:
            self._transport.abortConnection()  # it does not read our goodbye
            return
        self._flow.idle_frames = 0
        self._known = None  # proxies may be others now
        patient = max(1, round(self._options.idle_s / LOOK_S))
        if self._flow.blocked or not self._calls:
            self._idle_looks += 1
            if self._idle_looks >= patient:
                if self._flow.blocked:
                    self._transport.abortConnection()
                else:
                    self.wheel.add(self, LOOK_S)  # it may be gone, and never answer the end of TLS
                    self._close()
                return
        else:
            self._idle_looks = 0
        for call in list(self._flow.waiting):
            if call.moved or call.lasting:
                call.moved = False
            else:
                self.reset(call, ErrorCodes.CANCEL)
        if self._calls:  # else nobody would notice that a client is gone which only listens
            self._h2.ping(PING)
            self._flush()
        self.wheel.add(self, LOOK_S)


def _say_where(engine: H2Connection, number: int) -> None:
    """Somebody speaks HTTP/2, but not gRPC."""
    sentence = b"HTTP/2 is for gRPC here; for pages and the HTTP API use HTTP/1.1\n"
    engine.send_headers(number, [(b":status", b"415"), (b"content-type", b"text/plain; charset=utf-8")])
    engine.send_data(number, sentence, end_stream=True)


def _request(headers: Headers, client: HttpPeer, known: HeadCache | None) -> Request:
    """As HTTP/1.1 has it: ``:authority`` is the host. ``known``: of the request before."""
    method = path = authority = b""
    found: Headers = []
    for name, value in headers:
        if name[:1] != b":":
            found.append((name, value))
        elif name == b":path":
            path = value
        elif name == b":method":
            method = value
        elif name == b":authority":
            authority = value
    if authority:
        found = [(b"host", authority), *(each for each in found if each[0] != b"host")]
    text = path.decode("latin-1")
    # What is left of the client's deadline is another text each time, and tells nothing of who it is.
    lasting = [each for each in found if each[0] != TIMEOUT]
    if known is None or known.headers != lasting:
        known = HeadCache(lasting, None)
    return Request(ParsedHead(method.decode("latin-1"), text, text, "", found, 0, False, True, False), client, known)


def _nothing() -> None:
    """Nobody counts."""


def _has_room(bodies: dict[GrpcCall, int], call: GrpcCall, size: int) -> bool:
    """Whether ``size`` more bytes of a request may come. The oldest one goes on in any case, so the others will."""
    before = bodies.setdefault(call, 0)
    if next(iter(bodies)) is not call and sum(bodies.values()) + size > BODIES_BYTES_MAX:
        return False
    bodies[call] = before + size
    return True
