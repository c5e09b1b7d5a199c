"""Centrifuge without a WebSocket: replies and pushes in an HTTP response that goes on.

===============  =====================================================================================================
two ways         the client's further commands come by ``/emulation``, which may reach any node: it names the session,
                 with a secret that the client was told
one way          the connect request alone, no ids, pushes without their wrapper: what a page reads without an SDK
===============  =====================================================================================================
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Iterator
from typing import Final

import msgspec

from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.centrifuge import codes
from relay.dialects.centrifuge import commands as c
from relay.dialects.centrifuge.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.dialects.centrifuge.encodings import Json
from relay.dialects.centrifuge.protocol import WAITING, CentrifugeJson, CentrifugeProtobuf, CentrifugeProtocol
from relay.dialects.centrifuge.pushes import JsonPush
from relay.dialects.http_streaming import HttpStreamProtocol
from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.handshake import Welcome, read
from relay.wire.internode import COMMANDS, Target
from relay.wire.message import Message

SECRET_BYTES: Final = 18
SEPARATOR: Final = "/"
"""Between secret, session and realm; neither secrets nor ids of sessions have it."""

_connect: Final = msgspec.json.Decoder(c.Connect).decode


def target_of(address: str) -> tuple[str, Target]:
    """Realm and session in what a client knows of its connection."""
    secret, _, place = address.partition(SEPARATOR)
    session, _, realm = place.partition(SEPARATOR)
    return realm, Target(COMMANDS, session, text=secret)


class HttpStreamCentrifuge(CentrifugeProtocol, HttpStreamProtocol):
    """Both ways. Subclasses say the form, and what stands around each reply."""

    def __init__(self, setting: ListenerSettings, head: bytes) -> None:
        super().__init__(setting)
        self.head = head
        self._secret = base64.urlsafe_b64encode(setting.random_bytes(SECRET_BYTES)).decode()

    def commanded(self, proof: str, data: bytes) -> bool:
        if not hmac.compare_digest(proof.encode(), self._secret.encode()):
            return False
        self.line.hear(data)
        return True

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        if shared.message.kind == kinds.WELCOME:
            welcome = read(shared.message, Welcome)
            self.address = SEPARATOR.join((self._secret, welcome.session, welcome.realm))
        super().send(shared, key, flags)

    def last(self, reason: int, text: str) -> bytes:
        """What is a close code on a WebSocket."""
        code = self.close_code(reason)
        if code == codes.CLOSES[kinds.NORMAL]:
            return b""
        said = {"push": {"disconnect": {"code": code, "reason": text}}}
        return self.before + self.form.write(said) + self.after


class JsonLines(HttpStreamCentrifuge, CentrifugeJson):
    """A line each."""

    name = "centrifuge.http_stream"
    after = b"\n"


class ProtobufStream(HttpStreamCentrifuge, CentrifugeProtobuf):
    """Each with its length."""

    name = "centrifuge.http_stream.protobuf"


class ServerSent(HttpStreamCentrifuge, CentrifugeJson):
    """Server-sent events."""

    name = "centrifuge.sse"
    before = b"data: "
    after = b"\n\n"


# --- one way --------------------------------------------------------------------------------------------------------


class UnidirectionalPush(JsonPush):
    """A push without its wrapper."""

    def wrapped(self, said: Json) -> Json:
        return bare(said)


def bare(said: Json) -> Json:
    """A reply or push as clients get it that ask for nothing."""
    inner: Json | None = said.get("push")
    if inner is not None:
        return inner
    return {key: value for key, value in said.items() if key != "id"}


class Unidirectional(CentrifugeJson):
    """A client that connects and listens, on a WebSocket."""

    name = "centrifuge.uni_websocket"
    encode = UnidirectionalPush
    answers_pings = False

    def receive(self, data: bytes) -> Iterator[Message]:
        """The connect request; after it there is nothing to say."""
        try:
            if self.state != WAITING:
                raise CentrifugeProtocolError(
                    BAD_COMMAND, "this transport has one way: publish and call by the HTTP API"
                )
            try:
                request = _connect(data if data.strip() else b"{}")
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise CentrifugeProtocolError(BAD_COMMAND, f"no connect request: {error}") from None
            yield from self._connect(0, request)
        except RemoteProtocolError as error:
            self.failed = error

    def _say(self, said: Json) -> None:
        super()._say(bare(said))

    def _ping(self, now: float) -> None:
        super()._ping(now)
        self.line.ping()


class UnidirectionalLines(Unidirectional, HttpStreamProtocol):
    """The same as lines of an HTTP response."""

    name = "centrifuge.uni_http_stream"
    after = b"\n"

    def __init__(self, setting: ListenerSettings, head: bytes) -> None:
        super().__init__(setting)
        self.head = head

    def last(self, reason: int, text: str) -> bytes:
        code = self.close_code(reason)
        if code == codes.CLOSES[kinds.NORMAL]:
            return b""
        return self.before + self.form.write({"disconnect": {"code": code, "reason": text}}) + self.after


class UnidirectionalEvents(UnidirectionalLines):
    """The same as server-sent events."""

    name = "centrifuge.uni_sse"
    before = b"data: "
    after = b"\n\n"
