"""Translates between a Cable client's packets and the core's messages.

    CONNECT ─▶ hello, with the client ID as the device      MESSAGE ─▶ push or publish, depending on its kind
    REQUEST ◀─▶ a call, in either direction                 CLOSE ◀─▶ goodbye

Cable does not acknowledge messages, so a rejected message is only logged. Cable's client expects to get a packet's
whole body from a single read, so relay never writes a body in parts.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

TLS records end between packets, because Cable's Go client corrupts a packet that it cannot read in one call.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from relay import errors
from relay.compat.cable.protocol import mapping, packets
from relay.compat.cable.protocol.mapping import NAMES, guess_codec, metadata_of, properties_of
from relay.compat.cable.protocol.packets import CHANNEL, CLIENT, NO_PROPERTIES, USER, Properties, Reader, encode_packet
from relay.config.cable import Cable as Options
from relay.config.cable import To
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.challenge_auth import is_token
from relay.dialects.length_prefixed import (
    NO_MESSAGES,
    ONE_WAY_KINDS,
    RESPONSE_KINDS,
    LengthPrefixedProtocol,
    error_text,
    hello,
)
from relay.dialects.shown_channels import ShownChannels
from relay.wire import kinds, names
from relay.wire.handshake import Goodbye, Login, Welcome, read, write
from relay.wire.message import Fields, Message

REQUEST_ID_COUNT: Final = 0x10000
CACHED_TABLES_MAX: Final = 64
WRONG_PASSWORD: Final = "the password is not the listener's cable.shared_password"


class EncodedMessage(SharedEncoding):
    """An outgoing message. ``encode_packet`` caches the encoded packet if all recipients get the same bytes."""

    packet = b""


class CableProtocol(LengthPrefixedProtocol[bytes]):
    """The protocol state of one Cable connection. Pending requests are tracked by their Cable ID."""

    name = "cable"
    encode = EncodedMessage
    aligned_records = True

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._destination_by_kind = _destinations_of(setting.listener.cable)
        self._copy_channel_by_kind = _copies_of(setting.listener.cable)
        self._client_id = ""
        self._shown = ShownChannels(".")
        self._hello_sent = self._welcomed = False
        self._seq_by_request_id: dict[bytes, int] = {}
        """Maps the Cable ID of each call that the client has not answered to the core's sequence number."""
        self._cached_user = ""
        self._cached_properties = NO_PROPERTIES
        """The encoded properties of a message that is addressed to ``_cached_user``."""

    def frame_size(self, data: bytes, at: int) -> int:
        return packets.packet_size(data, at)

    def handle_frame(self, frame: bytes) -> Iterable[Message]:
        # Fast path: from one user to another.
        if self._hello_sent and not self._copy_channel_by_kind:
            direct_message = packets.decode_direct_message(frame)
            if direct_message is not None:
                kind, user, payload = direct_message
                if not self._destination_by_kind or self._destination_by_kind.get(kind) == "user":
                    return (Message(kinds.PUSH, NAMES[kind], payload, guess_codec(payload), 0, 0, {kinds.USER: user}),)

        body = Reader(frame)
        if not self._hello_sent:
            return (self._handle_connect(body),)
        match body.type:
            case packets.MESSAGE:
                return self._handle_message(body.read_byte(), _forwarded_properties(body), body.read_payload())
            case packets.REQUEST:
                request_id = body.read_bytes(2)
                name = names.to_name(body.read_text())
                properties = _forwarded_properties(body)
                return (
                    _build_message(kinds.PULL, name, properties, body.read_payload(), self.add_pending(request_id)),
                )
            case packets.RESPONSE:
                seq = self._seq_by_request_id.pop(body.read_bytes(2), 0)
                status = body.read_byte()
                return self._handle_response(seq, status, _forwarded_properties(body), body.read_payload())
            case packets.PING:
                self.line.write(encode_packet(packets.PONG))
            case packets.CLOSE:
                return (write(kinds.GOODBYE, Goodbye(kinds.NORMAL)),)
            case packets.PONG | packets.CONNECT | packets.CONNACK:
                pass
            case _:
                raise errors.RemoteProtocolError(f"the type {body.type} of a packet is unknown")
        return NO_MESSAGES

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedMessage)
        message = shared.message
        if message.kind == kinds.PUSH and message.fields is None:
            # Fast path: from one user to another.
            user = self.identity.user
            if self._cached_user != user:
                self._cached_user = user
                self._cached_properties = packets.encode_properties({USER: user} if user else {})
            body = mapping.KIND_BYTE_BY_NAME.get(message.name, b"\0") + self._cached_properties + message.body
            self.line.write(packets.encode_header(packets.MESSAGE, len(body)), body, key, flags)
        elif message.kind in ONE_WAY_KINDS:
            if "%" in message.name and message.kind == kinds.EVENT:
                self._shown.note_event(message.name)
            self.line.write(b"", shared.packet or self._encode_message(shared), key, flags)
        elif message.kind in RESPONSE_KINDS:
            self._send_response(message)
        elif message.kind == kinds.PULL:
            self._send_request(message)
        elif message.kind == kinds.CANCEL:
            self._seq_by_request_id.pop(_request_id_of(message), None)
        elif message.kind == kinds.PING:
            self.line.write(encode_packet(packets.PING))
        elif message.kind == kinds.WELCOME:
            self._welcomed = True
            for name in read(message, Welcome).subscriptions:
                self._shown.add(name)
            self._write_code(packets.CONNACK, mapping.ACCEPTED)
        elif message.kind == kinds.GOODBYE:
            if self.refused is not None and not self._welcomed:
                self._write_code(
                    packets.CONNACK, mapping.SERVER_ERROR if self.refused.temporary else mapping.AUTH_FAILED
                )
            else:
                reason = read(message, Goodbye).reason
                self._write_code(packets.CLOSE, mapping.CLOSE_CODES.get(reason, mapping.INTERNAL_ERROR))

    def joined(self, name: str) -> None:
        self._shown.add(name)

    def parted(self, name: str) -> None:
        self._shown.remove(name)

    # --- from the client --------------------------------------------------------------------------------------------

    def _handle_connect(self, body: Reader) -> Message:
        if body.type != packets.CONNECT:
            raise errors.RemoteProtocolError("CONNECT is expected first")
        self._hello_sent = True
        body.read_byte()  # the protocol version
        user = body.read_text()
        client = body.read_text()
        password = body.read_text()
        self._client_id = client
        self._claimed_names = user, client

        options = self.setting.listener.cable
        shared_password = str(options.shared_password)
        if shared_password and not hmac.compare_digest(password.encode(), shared_password.encode()):
            self._write_code(packets.CONNACK, mapping.AUTH_FAILED)
            self.line.rejected(errors.Unauthenticated(WRONG_PASSWORD), kinds.HELLO)
            raise errors.RemoteProtocolError(WRONG_PASSWORD)

        if shared_password or not options.passwords:
            password = ""
        if is_token(password):
            return hello(Login(user=user, device=client, token=password, client=self.name))
        return hello(Login(user=user, device=client, password=password, client=self.name))

    def _handle_message(self, kind: int, properties: Properties, payload: bytes) -> Iterable[Message]:
        if self._destination_by_kind:
            destination = self._destination_by_kind.get(kind)
        elif USER in properties:
            destination = "user"
        elif CHANNEL in properties:
            destination = "channel"
        else:
            destination = "procedure"
        if kind not in self._copy_channel_by_kind:
            return self._route_message(destination, kind, properties, payload)

        routing = {"toUser": properties.get(USER), "toChannel": properties.get(CHANNEL), "fromClient": self._client_id}
        metadata = {key: value for key, value in routing.items() if value}
        copy = _build_message(kinds.PUBLISH, self._copy_channel_by_kind[kind], {}, payload, extra_metadata=metadata)
        routed = self._route_message(destination, kind, properties, payload)
        if routed or destination == "none":
            return (*routed, copy)
        return NO_MESSAGES

    def _route_message(
        self, destination: To | None, kind: int, properties: Properties, payload: bytes
    ) -> tuple[Message, ...]:
        if destination == "user" and USER in properties:
            user = properties.pop(USER)
            return (_build_message(kinds.PUSH, NAMES[kind], properties, payload, fields={kinds.USER: user}),)
        if destination == "channel" and CHANNEL in properties:
            text = properties.pop(CHANNEL)
            channel = self._shown.resolve(text, names.to_name(text))
            kind_metadata = {mapping.KIND: str(kind)} if kind else None
            return (_build_message(kinds.PUBLISH, channel, properties, payload, extra_metadata=kind_metadata),)
        if destination == "all":
            fields: Fields = {kinds.ALL: True}
            return (
                _build_message(
                    kinds.PUSH, NAMES[kind], properties, payload, fields=fields, extra_metadata=mapping.TO_ALL
                ),
            )
        if destination == "procedure":
            return (_build_message(kinds.PUSH, NAMES[kind], properties, payload),)
        if destination != "none":
            reason = "is not in cable.kinds" if destination is None else f"names no {destination}"
            self.setting.warn("cable kind", f"cable: dropped a message of kind {kind} that {reason}")
        return NO_MESSAGES

    def _handle_response(self, seq: int, status: int, properties: Properties, payload: bytes) -> Iterable[Message]:
        if not seq:
            return NO_MESSAGES
        if status == mapping.OK:
            return (_build_message(kinds.REPLY, "", properties, payload, seq),)

        code = mapping.ERROR_BY_STATUS.get(status, errors.APPLICATION_CODE_MIN)
        error_message = payload.decode(errors="replace") or f"the client answered with the status {status}"
        fields: Fields = {kinds.ERROR_CODE: code, kinds.OUTCOME: "unknown"}
        return (Message(kinds.ERROR, "", error_message.encode(), kinds.TEXT, 0, seq, fields),)

    # --- to the client ----------------------------------------------------------------------------------------------

    def _encode_message(self, encoded: EncodedMessage) -> bytes:
        """Encode a push or event with its body unchanged, and add the destination user or channel as a property."""
        message = encoded.message
        user = self.identity.user
        properties = properties_of(message)
        is_shared = message.kind == kinds.EVENT or mapping.TO_ALL.items() <= message.get(kinds.METADATA, {}).items()
        if message.kind == kinds.EVENT:
            properties = _prepend_property(CHANNEL, names.to_text(message.name), properties)
        elif user and not is_shared:
            properties = _prepend_property(USER, user, properties)

        body = b"%c%b%b" % (mapping.kind_of(message), packets.encode_properties(properties), message.body)
        data = encode_packet(packets.MESSAGE, body)
        if is_shared:
            encoded.packet = data
        return data

    def _send_response(self, message: Message) -> None:
        """Send the response to a request. Only the last part of a streamed reply is sent."""
        request_id = self.take_pending(message)
        if request_id is None:
            if message.kind == kinds.ERROR and message.get(kinds.ERROR_CODE) != errors.NoReceiver.code:
                self.log_error(message, f"a message to {message.name} is refused")
        elif not message.flags & kinds.MORE:
            status = mapping.OK
            payload = message.body
            if message.kind == kinds.ERROR:
                status = mapping.STATUS_BY_ERROR.get(message.get(kinds.ERROR_CODE), mapping.FAILED)
                payload = error_text(message).encode()
            body = b"%b%c%b%b" % (request_id, status, packets.encode_properties(properties_of(message)), payload)
            self.line.write(packets.encode_header(packets.RESPONSE, len(body)), body)

    def _send_request(self, message: Message) -> None:
        request_id = _request_id_of(message)
        if request_id in self._seq_by_request_id:
            self.reject_call(message, errors.Full("the client has not answered an earlier call with this id"))
            return

        self._seq_by_request_id[request_id] = message.seq
        header = (
            request_id
            + packets.encode_text(names.to_text(message.name))
            + packets.encode_properties(properties_of(message))
        )
        body = header + message.body
        self.line.write(packets.encode_header(packets.REQUEST, len(body)), body)

    def _write_code(self, type_: int, code: int) -> None:
        self.line.write(encode_packet(type_, bytes((code,)) + NO_PROPERTIES))


def _forwarded_properties(body: Reader) -> Properties:
    """Read the properties to forward.

    The client ID is omitted, because it serves only to identify the sender of a datagram.
    """
    properties = body.read_properties()
    properties.pop(CLIENT, None)
    return properties


def _build_message(
    kind: int,
    name: str,
    properties: Properties,
    payload: bytes,
    seq: int = 0,
    fields: Fields | None = None,
    extra_metadata: dict[str, str] | None = None,
) -> Message:
    """Build a message whose metadata combines ``properties`` and ``extra_metadata``."""
    if properties or extra_metadata:
        fields = {**(fields or {}), kinds.METADATA: metadata_of(properties) | (extra_metadata or {})}
    return Message(kind, name, payload, guess_codec(payload), 0, seq, fields)


def _prepend_property(key: int, value: str, properties: Properties) -> Properties:
    """Add a property at the start of a list of properties.

    It replaces any property with the same key, so the sender cannot forge it. It comes first so that it is kept if the
    list is too long and gets truncated.
    """
    properties.pop(key, None)
    return {key: value} | properties


def _request_id_of(call: Message) -> bytes:
    return (call.seq % REQUEST_ID_COUNT).to_bytes(2)


@lru_cache(CACHED_TABLES_MAX)
def _destinations_of(options: Options) -> dict[int, To]:
    return {rule.kind: rule.to for rule in options.kinds}


@lru_cache(CACHED_TABLES_MAX)
def _copies_of(options: Options) -> dict[int, str]:
    return {rule.kind: rule.channel for rule in options.copies}
