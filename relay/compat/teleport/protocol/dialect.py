"""Translates between a Teleport or erpc peer's frames and the core's messages.

    From the peer                            To the core
    CALL, PUSH                               a call or push to the procedure with that name
    … with the metadata ``relay.user``       a call or push to that user
    … to ``/relay/publish``, ``subscribe``   that operation on the channel in the metadata ``relay.channel``
      or ``unsubscribe``
    … to ``/heartbeat`` or ``/heart/beat``   nothing; heartbeats are answered here
    REPLY                                    the reply to a call that the peer received as CALL
    AUTH_CALL                                the hello, if the listener requires authentication

Pushes and events are sent to the peer as PUSH.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from relay.compat.teleport.protocol import frames, mapping
from relay.compat.teleport.protocol.frames import AUTH_CALL, AUTH_REPLY, CALL, PUSH, REPLY, SIZE_BYTES, Frame, Status
from relay.compat.teleport.protocol.mapping import BAD_MESSAGE, CODECS, JSON, PLAIN, UNAUTHORIZED
from relay.dialects.base import DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.challenge_auth import is_token
from relay.dialects.length_prefixed import (
    NO_MESSAGES,
    ONE_WAY_KINDS,
    RESPONSE_KINDS,
    LengthPrefixedProtocol,
    decode_utf8,
    hello,
)
from relay.errors import RelayError, RemoteProtocolError
from relay.wire import kinds
from relay.wire.handshake import Login, RegisterOptions, write
from relay.wire.message import Fields, Message

HEARTBEATS: Final = ("heartbeat", "heart.beat")
CHANNEL_OPERATIONS: Final = {
    "relay.publish": kinds.PUBLISH,
    "relay.subscribe": kinds.SUBSCRIBE,
    "relay.unsubscribe": kinds.UNSUBSCRIBE,
}
CHANNEL: Final = "relay.channel"
USER: Final = "relay.user"
SEQ_MAX: Final = 2**31 - 1
AUTH_FIRST: Final = "AUTH_CALL is expected first (teleport.auth)"
NO_AUTH: Final = "unexpected AUTH_CALL; it is allowed only as the first frame, and only if teleport.auth is true"


class TeleportProtocol(LengthPrefixedProtocol[Frame]):
    """The protocol state of one Teleport connection.

    For each pending request, the request's frame is kept with its body removed.
    """

    name = "teleport"
    implies_no_count = True

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._options = setting.listener.teleport
        self._version = frames.JSON if self._options.protocol == "json" else frames.VERSIONS.get(self._options.version)
        self._size_adjustment = SIZE_BYTES if self._version is frames.JSON else 0
        """The number of bytes to add to the value of a frame's size field to get the frame's total size."""
        self._hello_sent = False
        self._pending_login: Frame | None = None
        """The pending AUTH_CALL."""
        self._seq_by_wire_seq: dict[bytes, int] = {}
        """Maps the wire seq of each call that the peer has not answered to the core's sequence number."""
        self._requests_sent = 0

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Start the session, unless the peer must authenticate first."""
        super().opened(turns)
        if self._options.auth:
            return NO_MESSAGES
        return self._start_session(Login(client=self.name, silence_s=0))

    def frame_size(self, data: bytes, at: int) -> int:
        if len(data) < at + SIZE_BYTES:
            return 0
        size: int = frames.SIZE.unpack_from(data, at)[0] + self._size_adjustment
        if size <= SIZE_BYTES:
            raise RemoteProtocolError(f"a frame of {size} bytes")
        return size

    def handle_frame(self, data: bytes) -> Iterable[Message]:
        if self._version is None:
            self._version = frames.detect_version(data, self.decompressed_bytes_max(data))
        frame = frames.read_plain(data) if self._version is frames.V6 else None
        if frame is None:
            try:
                frame = frames.read(self._version, data, self.decompressed_bytes_max(data))
            except frames.Oversized as error:
                return self._reject_oversized(error)

        if not self._hello_sent:
            return self._log_in(frame)
        if frame.type in (CALL, PUSH):
            return self._handle_request(frame)
        if frame.type == REPLY:
            seq = self._seq_by_wire_seq.pop(frame.seq, 0)
            return (mapping.response_of(frame, seq),) if seq else NO_MESSAGES
        if frame.type != AUTH_CALL:
            raise RemoteProtocolError(f"the type {frame.type} of a frame is unknown")
        self._write_reply(frame, status=Status(UNAUTHORIZED.code, UNAUTHORIZED.message, NO_AUTH))
        return NO_MESSAGES

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        if message.kind in RESPONSE_KINDS:
            self._send_response(message)
        elif message.kind in ONE_WAY_KINDS or message.kind == kinds.PULL:
            self._send_request(shared, key, flags)
        elif message.kind == kinds.CANCEL:
            self._seq_by_wire_seq.pop(self._wire_seq(message.seq), None)
        elif message.kind in (kinds.WELCOME, kinds.GOODBYE) and self._pending_login is not None:
            login = self._pending_login
            self._pending_login = None
            if message.kind == kinds.WELCOME:
                self._write_reply(login, PLAIN, b"pass")
            else:
                self._write_reply(
                    login, status=Status(UNAUTHORIZED.code, UNAUTHORIZED.message, str(self.refused or ""))
                )

    # --- from the peer ----------------------------------------------------------------------------------------------

    def _start_session(self, login: Login) -> list[Message]:
        self._hello_sent = True
        options = RegisterOptions(policy="round_robin")
        registrations = [write(kinds.REGISTER, options, name=name) for name in self._options.provides]
        return [hello(login), *registrations]

    def _log_in(self, frame: Frame) -> Iterable[Message]:
        if frame.type != AUTH_CALL:
            self._write_reply(frame, status=Status(UNAUTHORIZED.code, UNAUTHORIZED.message, AUTH_FIRST))
            raise RemoteProtocolError(AUTH_FIRST)

        self._pending_login = frame
        credential = decode_utf8(frame.body, "the body of AUTH_CALL")
        if frame.codec == JSON:
            credential = credential.strip().strip('"')

        user, colon, password = credential.partition(":")
        if is_token(credential) or not colon:
            return self._start_session(Login(token=credential, client=self.name, silence_s=0))
        return self._start_session(Login(user=user, password=password, client=self.name, silence_s=0))

    def _reject_oversized(self, error: frames.Oversized) -> Iterable[Message]:
        """Fail the one message that was too large to unpack, and keep the connection."""
        frame = error.frame
        if not self._hello_sent or frame.type not in (CALL, PUSH, REPLY):
            raise error

        self.setting.warn("teleport oversized", f"teleport: dropped a message: {error}")
        frame.status = Status(BAD_MESSAGE.code, BAD_MESSAGE.message, str(error))
        if frame.type == CALL:
            self._write_reply(frame, status=frame.status)
        elif frame.type == REPLY:
            seq = self._seq_by_wire_seq.pop(frame.seq, 0)
            if seq:
                return (mapping.response_of(frame, seq),)
        return NO_MESSAGES

    def _handle_request(self, frame: Frame) -> Iterable[Message]:
        route = frame.route
        meta = frame.meta
        body = frame.body
        if "?" in route:
            route, _, query = route.partition("?")
            meta = frames.parse_metadata(query.encode(), meta)
        name = mapping.name_of(route)
        if name in HEARTBEATS:
            if frame.type == CALL:
                self._write_reply(frame, JSON, b"null")
            return NO_MESSAGES

        kind = kinds.PULL if frame.type == CALL else kinds.PUSH
        fields: Fields = {}
        if meta is not None:
            if USER in meta:
                fields[kinds.USER] = meta.pop(USER)
            elif name in CHANNEL_OPERATIONS and CHANNEL in meta:
                kind = CHANNEL_OPERATIONS[name]
                name = meta.pop(CHANNEL)
                if kind != kinds.PUBLISH:
                    body = b""
            if meta:
                fields[kinds.METADATA] = meta

        frame.body = b""
        frame.meta = None
        seq = self.add_pending(frame) if frame.type == CALL else 0
        codec = CODECS.get(frame.codec, kinds.RAW) if body else kinds.RAW
        return (Message(kind, name, body, codec, 0, seq, fields or None),)

    # --- to the peer ------------------------------------------------------------------------------------------------

    def _send_response(self, message: Message) -> None:
        """Send the response to a call. Only the last part of a streamed reply is sent."""
        request = self.take_pending(message)
        if request is None:
            if message.kind == kinds.ERROR:
                self.log_error(message, f"{message.name} is refused")
        elif message.kind == kinds.ERROR:
            self._write_reply(request, status=mapping.status_of(message))
        elif message.flags & kinds.MORE:
            return
        elif self._version is frames.V6 and not (message.fields or request.filters or message.codec == kinds.MSGPACK):
            # Fast path: send the body unchanged, after a header without status or metadata.
            codec = mapping.CODEC_IDS.get(message.codec, request.codec)
            self.line.write(frames.encode_plain_reply_header(request.seq, codec, len(message.body)), message.body)
        else:
            try:
                codec, body = mapping.body_of(message, request.codec)
                self._write_reply(request, codec, body, message.get(kinds.METADATA))
            except RelayError as error:
                self._write_reply(request, status=Status(mapping.INTERNAL.code, mapping.INTERNAL.message, str(error)))

    def _write_reply(
        self,
        request: Frame,
        codec: int = 0,
        body: bytes = b"",
        meta: dict[str, str] | None = None,
        status: Status | None = None,
    ) -> None:
        version = self._version
        assert version is not None
        type_ = REPLY if self._hello_sent and request.type != AUTH_CALL else AUTH_REPLY
        route = ""
        if version.cause_key:  # Before version 6, a reply repeats the request's route and codec.
            route = request.route
            codec = codec or request.codec
        reply = Frame(type_, request.seq, route, codec, body, meta, status, request.filters)
        self.line.write(frames.write(version, reply))

    def _send_request(self, shared: SharedEncoding, key: str | None, flags: int) -> None:
        message = shared.message
        is_call = message.kind == kinds.PULL
        self._requests_sent += 1
        seq = self._wire_seq(message.seq if is_call else self._requests_sent)
        route = mapping.route_of(message.name, self._options.naming)

        try:
            codec, body = mapping.body_of(message)
            frame = Frame(CALL if is_call else PUSH, seq, route, codec, body, message.get(kinds.METADATA))
            data = frames.write(self._version or frames.V6, frame)
        except RelayError as error:
            if is_call:
                self.reject_call(message, error)
            else:
                self.setting.warn("teleport unwritten", f"teleport: {message.name!r} cannot be sent: {error}")
                shared.discard()
            return

        if is_call:
            self._seq_by_wire_seq[seq] = message.seq
        self.line.write(b"", data, key, flags)

    def _wire_seq(self, number: int) -> bytes:
        return (self._version or frames.V6).encode_seq((number - 1) % SEQ_MAX + 1)


class DialledTeleportProtocol(TeleportProtocol):
    """The protocol state of a connection that relay has opened to a Teleport or erpc server.

    Args:
        identity: The identity of the server's session in relay.
        token: The body of the AUTH_CALL to send first, or "" if the server expects none.
    """

    def __init__(self, setting: ListenerSettings, identity: object, token: str) -> None:
        super().__init__(setting)
        self.identity = identity
        self._token = token

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Start the session, or first log in to the server."""
        if not self._token:
            return super().opened(turns)
        self.scheduler = turns
        login = Frame(AUTH_CALL, self._wire_seq(1), "", PLAIN, self._token.encode())
        self.line.write(frames.write(self._version or frames.V6, login))
        return NO_MESSAGES

    def _log_in(self, frame: Frame) -> Iterable[Message]:
        if frame.type != AUTH_REPLY or frame.status is not None:
            if frame.status is None:
                reason = "it sent no AUTH_REPLY"
            else:
                reason = f"{frame.status.code} {frame.status.message!r}"
            raise RemoteProtocolError(f"the server did not accept the token: {reason}")
        return self._start_session(Login(client=self.name, silence_s=0))
