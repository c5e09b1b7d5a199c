"""A minimal NATS client protocol for Twisted.

The official Python client supports only asyncio, so it would need its own event loop in a separate thread. That would
cost more CPU time per message than this implementation does.

::

    from the server                            from the client
    INFO {json}                                CONNECT {json}
    MSG subject sid [reply] size               PUB subject [reply] size
    HMSG subject sid [reply] head size         HPUB subject [reply] head size
    PING                                       SUB subject [group] sid
    PONG                                       PING
    -ERR 'text'

``sid`` is a subscription ID. Each line ends with CRLF. A line that has a ``size`` is followed by a payload of that many
bytes, and another CRLF. The first ``head`` bytes of a payload are ``NATS/1.0 [status]`` followed by HTTP-style headers.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, fail
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure

from relay.bridges.brokers.endpoints import connect, tls_options
from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams

LINE_BYTES_MAX: Final = 65_536
MESSAGE_BYTES_MAX: Final = 64 << 20
"""The largest message size that a server can be configured to allow."""
_DENIED: Final = re.compile(r'Permissions Violation for Publish to "(.*)"')


class ServerInfo(msgspec.Struct):
    """The fields of the server's INFO message that relay uses."""

    max_payload: int = 1 << 20
    tls_required: bool = False
    nonce: str = ""


class NatsMessage(msgspec.Struct, gc=False):
    """A received message. Only messages that the server itself generates have a ``status``, such as ``503``."""

    subject: str
    reply: str
    body: bytes
    headers: dict[str, str]
    status: str = ""


class NatsProtocol(Protocol):
    """One NATS connection.

    The callback ``lost(why)`` is called when the connection ends. The attribute ``denied`` collects the subjects to
    which the server did not allow this client to publish.
    """

    def __init__(self, params: ConnectionParams, lost: Callable[[str], None] = lambda reason: None) -> None:
        self.info = ServerInfo()
        self.error = ""
        self.denied: set[str] = set()
        self.inbox = f"_INBOX.{os.urandom(12).hex()}"
        self._params = params
        self._tls_first = params.broker.tls is not None and params.broker.tls.first
        self._lost = lost
        self._pieces: list[bytes] = []
        self._missing_bytes = 0
        self._info_received = False
        self._pongs: deque[Deferred[None]] = deque()
        self._handlers: list[Callable[[NatsMessage], None]] = []
        self._pending: dict[str, Deferred[NatsMessage]] = {}
        self._request_count = 0
        self._stream: Any = None

    async def open(self) -> None:
        """Connect and log in. Raises ``BrokerError``."""
        ready: Deferred[None] = Deferred()
        self._pongs.append(ready)
        ready.addErrback(lambda failure: failure.trap(BrokerError) and None)  # ``check`` raises it below
        await connect(self._params, self, tls=self._tls_first)
        await ready
        self.check()
        self.subscribe(f"{self.inbox}.*", self._on_response)

    def close(self) -> None:
        """Flush pending writes and close the connection."""
        if self._stream is not None and not self.error:
            self._stream.loseConnection()
            self._params.reactor.callLater(0.1, self._abort)  # in case the server has stopped reading
        self._mark_closed("closed")

    def check(self) -> None:
        """Raise ``BrokerError`` if the connection is lost."""
        if self.error:
            raise BrokerError(self.error)

    def subscribe(self, subject: str, handler: Callable[[NatsMessage], None], group: str = "") -> None:
        """Subscribe to ``subject``, and call ``handler`` with each message.

        If a queue ``group`` is given, each message is delivered to only one member of that group.
        """
        self._stream.write(f"SUB {subject} {group} {len(self._handlers)}\r\n".encode())
        self._handlers.append(handler)

    def publish(self, subject: str, body: bytes, head: bytes = b"", reply: str = "") -> None:
        """Publish a message. ``head`` holds headers encoded by ``encode_headers``."""
        if head:
            line = f"HPUB {subject} {reply} {len(head)} {len(head) + len(body)}\r\n"
        else:
            line = f"PUB {subject} {reply} {len(body)}\r\n"
        if not self.error:
            self._stream.write(b"".join((line.encode(), head, body, b"\r\n")))

    def request(self, subject: str, body: bytes, head: bytes = b"") -> Deferred[NatsMessage]:
        """Send a request and wait for one response."""
        if self.error:
            return fail(BrokerError(self.error))
        self._request_count += 1
        reply = f"{self.inbox}.{self._request_count}"
        answer = self._pending[reply] = Deferred(lambda _: self._pending.pop(reply, None))  # type: ignore[arg-type]  # None
        self.publish(subject, body, head, reply)
        return answer

    def flush(self) -> Deferred[None]:
        """Return a Deferred that fires when the server has processed everything sent so far."""
        if self.error:
            return fail(BrokerError(self.error))
        pong: Deferred[None] = Deferred()
        self._pongs.append(pong)
        self._stream.write(b"PING\r\n")
        return pong

    # --- IProtocol

    def connectionMade(self) -> None:
        self._stream = self.transport
        self._stream.setTcpNoDelay(True)

    def dataReceived(self, data: bytes) -> None:
        self._pieces.append(data)
        self._missing_bytes -= len(data)
        if self._missing_bytes > 0:
            return
        data = b"".join(self._pieces)
        try:
            consumed = self._parse(data)
        except (ValueError, IndexError) as error:
            self._fail(f"invalid NATS protocol data: {error}")
        else:
            self._pieces = [data[consumed:]] if consumed < len(data) else []

    def connectionLost(self, reason: Failure | None = None) -> None:
        self.connected = 0
        self._mark_closed("connection lost" if reason is None else reason.getErrorMessage().rstrip("."))

    # ---

    def _parse(self, data: bytes) -> int:
        """Handle the complete messages in ``data``, and return the number of bytes consumed."""
        offset = self._missing_bytes = 0
        while not self.error:
            line_end = data.find(b"\r\n", offset)
            if line_end < 0:
                if len(data) - offset > LINE_BYTES_MAX:
                    raise ValueError("the control line is too long")
                return offset
            line = data[offset:line_end].decode("utf-8", "replace")
            if not line.startswith(("MSG ", "HMSG ")):
                offset = line_end + 2
                self._handle_command(line)
                continue

            words = [word for word in line.split(" ") if word]
            size = int(words.pop())
            header_size = int(words.pop()) if words[0] == "HMSG" else 0
            if not 0 <= header_size <= size <= MESSAGE_BYTES_MAX:
                raise ValueError(f"invalid message size: {size} bytes")
            payload_start = line_end + 2
            payload_end = payload_start + size
            if payload_end + 2 > len(data):
                self._missing_bytes = payload_end + 2 - len(data)
                return offset
            offset = payload_end + 2

            body_start = payload_start + header_size
            status, headers = _decode_headers(data[payload_start:body_start]) if header_size else ("", {})
            subject = words[1]
            handler = self._handlers[int(words[2])]
            reply = words[3] if len(words) > 3 else ""
            handler(NatsMessage(subject, reply, data[body_start:payload_end], headers, status))
        return len(data)

    def _handle_command(self, line: str) -> None:
        if line == "PING":
            self._stream.write(b"PONG\r\n")
        elif line == "PONG":
            self._pongs.popleft().callback(None)
        elif line.startswith("INFO ") and not self._info_received:
            self._info_received = True
            self.info = msgspec.json.decode(line[5:], type=ServerInfo)
            self._log_in()
        elif line.startswith("-ERR"):
            denied = _DENIED.search(line)
            if denied is None or denied[1].startswith("$"):
                self._fail(line[5:].strip("' "))
            else:
                self.denied.add(re.sub(r'\\(["\\])', r"\1", denied[1]))  # the server quotes the subject

    def _log_in(self) -> None:
        tls = self._params.broker.tls
        try:
            if tls is None and self.info.tls_required:
                raise BrokerError("the server requires TLS: add the section `tls`")
            if tls is not None and not tls.first:
                self._stream.startTLS(tls_options(self._params))
            self._stream.write(b"CONNECT %b\r\nPING\r\n" % msgspec.json.encode(self._connect_fields()))
        except BrokerError as error:
            self._fail(str(error))

    def _connect_fields(self) -> dict[str, object]:
        broker = self._params.broker
        fields = {
            "verbose": False,
            "headers": True,
            "no_responders": True,
            "name": self._params.own_name,
            "protocol": 1,
        }
        if broker.credentials:
            # Imported lazily, because it needs the nats extra.
            from relay.bridges.brokers.nats_credentials import login_fields

            fields |= login_fields(broker.credentials, self.info.nonce)
        if broker.username:
            fields |= {"user": broker.username, "pass": str(broker.password)}
        elif broker.password:
            fields["auth_token"] = str(broker.password)
        return fields

    def _on_response(self, message: NatsMessage) -> None:
        waiter = self._pending.pop(message.subject, None)
        if waiter is not None:
            waiter.callback(message)

    def _fail(self, reason: str) -> None:
        self._mark_closed(reason)
        self._abort()

    def _abort(self) -> None:
        if self.connected:  # Twisted cannot abort a closed TLS transport
            self._stream.abortConnection()

    def _mark_closed(self, reason: str) -> None:
        if self.error:
            return
        self.error = reason
        waiters: list[Deferred[Any]] = [*self._pongs, *self._pending.values()]
        self._pongs.clear()
        self._pending.clear()
        self._lost(reason)
        for waiter in waiters:
            if not waiter.called:
                waiter.errback(BrokerError(reason))


def encode_headers(headers: Mapping[str, str]) -> bytes:
    """Encode message headers. Names must not contain line breaks.

    A value with a line break is left out, because the server would read the rest of it as further headers.
    """
    lines = [f"{name}: {value}\r\n" for name, value in headers.items() if "\n" not in value and "\r" not in value]
    return "".join(["NATS/1.0\r\n", *lines, "\r\n"]).encode()


def _decode_headers(head: bytes) -> tuple[str, dict[str, str]]:
    status_line, *lines = head.decode("utf-8", "replace").split("\r\n")
    pairs = (line.partition(":") for line in lines if line)
    return status_line[8:].strip(), {name: value.strip() for name, _, value in pairs}
