"""Centrifuge's HTTP streaming, server-sent events (SSE) and unidirectional transports.

On a bidirectional transport, replies and pushes arrive in a streaming response, and the client posts further commands
to ``/emulation``. Such a request may reach any node of the cluster. It therefore includes a *session address*, which
the server issued to the client. The address consists of a secret, the session ID and the realm.

On a unidirectional transport, the client sends only the connect request. Replies have no IDs and pushes have no
envelope, so that a web page can read them without an SDK.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Iterator
from typing import Final

import msgspec

from relay.compat.centrifuge.protocol import codes, commands
from relay.compat.centrifuge.protocol.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.compat.centrifuge.protocol.dialect import WAITING, CentrifugeJson, CentrifugeProtobuf, CentrifugeProtocol
from relay.compat.centrifuge.protocol.encodings import Json
from relay.compat.centrifuge.protocol.pushes import JsonPush
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.http_streaming import HttpStreamProtocol
from relay.errors import RemoteProtocolError
from relay.wire import internode, kinds
from relay.wire.handshake import Welcome, read
from relay.wire.internode import Target
from relay.wire.message import Message

SECRET_BYTES: Final = 18
SEPARATOR: Final = "/"
"""Separates the secret, session and realm in an address. It never occurs in secrets or session IDs."""

_decode_connect: Final = msgspec.json.Decoder(commands.Connect).decode


def parse_session_address(address: str) -> tuple[str, Target]:
    """Parse a client's session address. Return the realm, and a ``Target`` that routes commands to the session."""
    secret, _, location = address.partition(SEPARATOR)
    session, _, realm = location.partition(SEPARATOR)
    return realm, Target(internode.COMMANDS, session, credential=secret)


class HttpStreamCentrifuge(CentrifugeProtocol, HttpStreamProtocol):
    """A bidirectional connection over HTTP streaming. Subclasses choose the encoding and the delimiters."""

    def __init__(self, setting: ListenerSettings, head: bytes) -> None:
        super().__init__(setting)
        self.head = head
        self._secret = base64.urlsafe_b64encode(setting.random_bytes(SECRET_BYTES)).decode()

    def commanded(self, proof: str, data: bytes) -> bool:
        if not hmac.compare_digest(proof.encode(), self._secret.encode()):
            return False
        self.line.feed(data)
        return True

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        if shared.message.kind == kinds.WELCOME:
            welcome = read(shared.message, Welcome)
            self.address = SEPARATOR.join((self._secret, welcome.session, welcome.realm))
        super().send(shared, key, flags)

    def closing_bytes(self, reason: int, text: str) -> bytes:
        """Return the disconnect push that takes the place of a WebSocket close code."""
        code = self.close_code(reason)
        if code == codes.CLOSE_CODE_BY_REASON[kinds.NORMAL]:
            return b""
        document = {"push": {"disconnect": {"code": code, "reason": text}}}
        return self.frame_prefix + self.serializer.write(document) + self.frame_suffix


class JsonLines(HttpStreamCentrifuge, CentrifugeJson):
    """HTTP streaming with newline-delimited JSON."""

    name = "centrifuge.http_stream"
    frame_suffix = b"\n"


class ProtobufStream(HttpStreamCentrifuge, CentrifugeProtobuf):
    """HTTP streaming with length-prefixed protobuf."""

    name = "centrifuge.http_stream.protobuf"


class ServerSent(HttpStreamCentrifuge, CentrifugeJson):
    """Server-sent events."""

    name = "centrifuge.sse"
    frame_prefix = b"data: "
    frame_suffix = b"\n\n"


# --- one way --------------------------------------------------------------------------------------------------------


class UnidirectionalPush(JsonPush):
    """A push without its envelope."""

    def apply_envelope(self, document: Json) -> Json:
        return strip_envelope(document)


def strip_envelope(document: Json) -> Json:
    """Strip the envelope from a push, or the ID from a reply, for a unidirectional client."""
    inner: Json | None = document.get("push")
    if inner is not None:
        return inner
    return {key: value for key, value in document.items() if key != "id"}


class Unidirectional(CentrifugeJson):
    """A receive-only client on a WebSocket."""

    name = "centrifuge.uni_websocket"
    encode = UnidirectionalPush
    answers_pings = False

    def receive(self, data: bytes) -> Iterator[Message]:
        """Parse the connect request, which is the only input allowed."""
        try:
            if self.state != WAITING:
                raise CentrifugeProtocolError(
                    BAD_COMMAND, "this transport is receive-only; use the HTTP API to publish and call"
                )
            try:
                request = _decode_connect(data if data.strip() else b"{}")
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise CentrifugeProtocolError(BAD_COMMAND, f"invalid connect request: {error}") from None
            yield from self._connect(0, request)
        except RemoteProtocolError as error:
            self.failed = error

    def _write_reply(self, document: Json) -> None:
        super()._write_reply(strip_envelope(document))

    def _ping(self) -> None:
        super()._ping()
        self.line.ping()


class UnidirectionalLines(Unidirectional, HttpStreamProtocol):
    """A receive-only client on a streaming HTTP response of newline-delimited JSON."""

    name = "centrifuge.uni_http_stream"
    frame_suffix = b"\n"

    def __init__(self, setting: ListenerSettings, head: bytes) -> None:
        super().__init__(setting)
        self.head = head

    def closing_bytes(self, reason: int, text: str) -> bytes:
        code = self.close_code(reason)
        if code == codes.CLOSE_CODE_BY_REASON[kinds.NORMAL]:
            return b""
        return (
            self.frame_prefix
            + self.serializer.write({"disconnect": {"code": code, "reason": text}})
            + self.frame_suffix
        )


class UnidirectionalEvents(UnidirectionalLines):
    """A receive-only client on server-sent events."""

    name = "centrifuge.uni_sse"
    frame_prefix = b"data: "
    frame_suffix = b"\n\n"
