"""Translates between the client frames of the "due" game server framework and the core's messages.

The protocol has no login. The session starts with the connection and is anonymous until a handler binds it to a user.
The protocol has no error messages either. A rejected frame therefore gets no response, and the reason is only logged.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from relay.compat.due.protocol.frames import HEARTBEAT, SIZE_BYTES, VERBATIM, layout_of
from relay.dialects.base import DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.length_prefixed import NO_MESSAGES, ONE_WAY_KINDS, LengthPrefixedProtocol, hello
from relay.errors import Unsupported
from relay.wire import kinds
from relay.wire.handshake import Login
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.compat.due.protocol.encryption import Encryptor

SILENT_INTERVALS_MAX: Final = 2.5


class DueProtocol(LengthPrefixedProtocol[tuple[int, int]]):
    """The protocol state of one due connection. Pending requests are tracked by route and seq."""

    name = "due"

    def __init__(self, setting: ListenerSettings) -> None:
        self._is_bound = False
        self._bind_count = 0
        super().__init__(setting)
        self._options = setting.listener.due
        self.layout = layout_of(self._options)
        self.encryptor: Encryptor | None = None
        if self._options.encryptor is not None:
            from relay.compat.due.protocol.encryption import encryptor_of  # only needed with an encryptor

            self.encryptor = encryptor_of(self._options.encryptor)

    @property
    def identity(self) -> Any:
        """The client's identity. When the core sets one without a user, ``bind_timeout_s`` starts again."""
        return self._identity

    @identity.setter
    def identity(self, identity: Any) -> None:
        self._set_identity(identity)

    def _set_identity(self, identity: Any) -> None:
        was_bound = self._is_bound
        self._identity = identity
        self._is_bound = identity is not None and bool(identity.user)
        if self._is_bound:
            self._bind_count += 1
        elif was_bound:
            self._start_bind_timer()

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Start an anonymous session, and the timers that are configured."""
        super().opened(turns)
        self._start_bind_timer()
        if self._options.heartbeat == "tick":
            turns.after(self._options.heartbeat_s, self._tick)
        return (hello(Login(client=self.name, silence_s=self._options.heartbeat_s * SILENT_INTERVALS_MAX)),)

    def frame_size(self, data: bytes, at: int) -> int:
        if len(data) < at + SIZE_BYTES:
            return 0
        size: int = self.layout.size_struct.unpack_from(data, at)[0]
        return SIZE_BYTES + size

    def handle_frame(self, frame: bytes) -> Iterable[Message]:
        """Translate one frame. A frame that is too short to hold a route and seq is skipped, as due itself does."""
        layout = self.layout
        if len(frame) > SIZE_BYTES and frame[SIZE_BYTES] & HEARTBEAT:
            if self._options.heartbeat == "resp":
                self._send_heartbeat()
            return NO_MESSAGES
        if len(frame) < layout.header_struct.size:
            if len(frame) > SIZE_BYTES:
                self.setting.warn("due short", "due: a frame is too short for due.route_bytes and due.seq_bytes")
            return NO_MESSAGES

        head = layout.header_struct.unpack_from(frame)
        route = head[2]
        kind, name = layout.kind_and_name_of(route)
        fields = None
        if route in layout.stateful_routes:
            if not self._is_bound:
                self.setting.warn("due unbound", f"due: {name} is stateful, and the session is not bound to a user")
                return NO_MESSAGES
            fields = {kinds.ORDERING_KEY: self._identity.user}

        body = frame[layout.header_struct.size :]
        if self.encryptor is not None:
            body = self.encryptor.decrypt(body)

        seq = 0
        if kind == kinds.PULL:
            client_seq = head[3] if layout.has_seq else 0
            seq = self.add_pending((route, client_seq))
        return (Message(kind, name, body, layout.codec, 0, seq, fields),)

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        layout = self.layout
        if message.kind == kinds.REPLY:
            route_and_seq = self.take_pending(message)
            if route_and_seq is not None and message.fields is not None:
                route_and_seq = layout.route_and_seq_of(message, *route_and_seq)
            if route_and_seq is not None:
                body = message.body if self.encryptor is None else self._encrypt_body(self.encryptor, message)
                self.line.write(self._encode_header(*route_and_seq, len(body)), body)
        elif message.kind in ONE_WAY_KINDS:
            route_and_seq = layout.route_and_seq_of(message)
            if route_and_seq is None:
                text = f"due: {message.name!r} has no route; name it in due.routes, or give the metadata due.route"
                self.setting.warn("due route", text)
                shared.discard()
            else:
                body = message.body if self.encryptor is None else self._encrypt_body(self.encryptor, message)
                self.line.write(self._encode_header(*route_and_seq, len(body)), body, key, flags)
        elif message.kind == kinds.ERROR:
            route_and_seq = self.take_pending(message)
            name = message.name
            if route_and_seq is not None:
                _, name = layout.kind_and_name_of(route_and_seq[0])
            self.log_error(message, f"{name} is not answered")
        elif message.kind == kinds.PULL:
            self.reject_call(message, Unsupported("due clients cannot answer calls"))

    def _encode_header(self, route: int, seq: int, payload_bytes: int) -> bytes:
        return self.layout.encode_header(route, seq, payload_bytes)

    def _encrypt_body(self, encryptor: Encryptor, message: Message) -> bytes:
        if VERBATIM in (message.get(kinds.METADATA) or ()):
            return message.body
        return encryptor.encrypt_for_client(message, self.setting.random_bytes)

    def _start_bind_timer(self) -> None:
        if self._options.bind_timeout_s:
            self.scheduler.after(self._options.bind_timeout_s, partial(self._close_if_unbound, self._bind_count))

    def _close_if_unbound(self, bind_count_at_start: int) -> None:
        if self._bind_count == bind_count_at_start:
            self.line.disconnect(kinds.UNAUTHORIZED, "no handler bound the client to a user (due.bind_timeout_s)")

    def _tick(self) -> None:
        self._send_heartbeat()
        self.scheduler.after(self._options.heartbeat_s, self._tick)

    def _send_heartbeat(self) -> None:
        now_s = self.setting.wall() if self._options.heartbeat_time else None
        self.line.write(self.layout.encode_heartbeat(now_s))
