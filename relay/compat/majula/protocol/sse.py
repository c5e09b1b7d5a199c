"""Streams Majula packages as server-sent events to clients of ``/majula/sub`` and ``/majula/h``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from relay import errors
from relay.compat.majula.protocol import names, packages
from relay.compat.majula.protocol.client import DEVICE
from relay.compat.majula.protocol.login import Admit
from relay.compat.majula.protocol.packages import EncodedMessage
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.http_streaming import HttpStreamProtocol
from relay.dialects.length_prefixed import error_text, hello
from relay.wire import kinds
from relay.wire.handshake import Login
from relay.wire.message import Message

SILENCE_S: Final = 25.0
"""The silence timeout that is passed to the core at login. It determines how often keep-alives are sent.

The core sends a keep-alive on an idle response after three fifths of this time. That is 15 seconds, the same interval
as Majula uses.
"""


class MajulaSseProtocol(HttpStreamProtocol):
    """A server-sent events stream of one topic, or of one client's private messages.

    The constructor raises ``Denied`` if the client is not admitted.

    Args:
        client: The client whose private messages to stream, if there is no ``topic``.
        topic: The topic to subscribe to anonymously.
        start: The start of the response, written once the core accepts the request.
        refusal: Builds the error response if the core rejects it.
    """

    name = "majula.events"
    encode = EncodedMessage
    heartbeat = b": ping\n\n"

    def __init__(
        self,
        setting: ListenerSettings,
        node_id: str,
        client: str,
        topic: str,
        admit: Admit,
        start: bytes,
        refusal: Callable[[errors.RelayError], bytes],
    ) -> None:
        super().__init__(setting)
        self._node_id = node_id
        self._client = "" if topic else client
        self._topic = topic
        self.identity, self._token = admit(self._client)
        self._unsent_head = start
        self._build_error_response = refusal
        self._error: errors.RelayError | None = None

    def receive(self, data: bytes) -> Iterator[Message]:
        """Yield the hello and the subscription for the request. Called once."""
        device = DEVICE if self._client else ""
        yield hello(Login(user=self._client, device=device, token=self._token, client=DEVICE, silence_s=SILENCE_S))
        if self._topic:
            yield Message(kinds.SUBSCRIBE, names.channel_of(self._topic), seq=1)

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedMessage)
        message = shared.message
        if message.kind == kinds.EVENT:
            self._write(shared.encode_event("PUBLISH"), key, flags)
        elif message.kind == kinds.PUSH and self._client:
            self._write(packages.encode_private(message, self._node_id), key, flags)
        elif message.kind == kinds.PING and not self._unsent_head:
            self.line.ping()
        elif message.kind == (kinds.REPLY if self._topic else kinds.WELCOME):
            self._start_response()
        elif message.kind in (kinds.ERROR, kinds.UNSUBSCRIBE):
            error_class = errors.BY_CODE.get(message.get(kinds.ERROR_CODE), errors.Refused)
            self._error = error_class(error_text(message))
            self.line.leave()

    def can_receive(self, message: Message) -> bool:
        return message.kind == kinds.PUSH and bool(self._client)

    def closing_bytes(self, reason: int, text: str) -> bytes:
        """Return an HTTP error response if the stream never started."""
        if self._unsent_head:
            return self._build_error_response(self.refused or self._error or errors.Unavailable(text))
        return b""

    def _start_response(self) -> None:
        if self._unsent_head:
            self.line.write(self._unsent_head)
            self._unsent_head = b""

    def _write(self, package: bytes, key: str | None, flags: int) -> None:
        self._start_response()
        self.line.write(b"data: %b\n\n" % package, b"", key, flags)
