"""Translates between a Cable client's packets and the core's messages.

    CONNECT ─▶ hello, with the client ID as the device      MESSAGE ─▶ push or publish, depending on its kind
    REQUEST ◀─▶ a call, in either direction                 CLOSE ◀─▶ goodbye

Cable does not acknowledge messages, so a rejected message is only logged. Cable's client expects to get a packet's
whole body from a single read, so relay never writes a body in parts.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from relay import errors
from relay.compat.cable.protocol import mapping, packets
from relay.compat.cable.protocol.mapping import NAMES, codec_of, metadata_of, properties_of
from relay.compat.cable.protocol.packets import CHANNEL, CLIENT, NO_PROPERTIES, USER, Properties, Reader, packet
from relay.config.cable import Cable as Options
from relay.config.cable import To
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.challenge_auth import is_token
from relay.dialects.length_prefixed import ANSWERS, NOTHING, ONE_WAY_KINDS, LengthPrefixedProtocol, error_text, hello
from relay.wire import kinds, names
from relay.wire.handshake import Goodbye, Login, read, write
from relay.wire.message import Fields, Message

IDS: Final = 0x10000
TABLES_KNOWN_MAX: Final = 64
WRONG_PASSWORD: Final = "the password is not the listener's cable.shared_password"


class EncodedMessage(SharedEncoding):
    """An outgoing message. ``packet`` caches the encoded packet if all recipients get the same bytes."""

    packet = b""


class CableProtocol(LengthPrefixedProtocol[bytes]):
    """The protocol state of one Cable connection. Pending requests are tracked by their Cable ID."""

    name = "cable"
    encode = EncodedMessage
    aligned_records = True

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._table = _table_of(setting.listener.cable)
        self._copies = _copies_of(setting.listener.cable)
        self._client = ""
        self._hello_sent = self._welcomed = False
        self._calls: dict[bytes, int] = {}
        """Maps the Cable ID of each call that the client has not answered to the core's sequence number."""
        self._own_user_properties = ("", NO_PROPERTIES)
        """The session's user, and the cached properties of a message addressed to that user."""

    def size_of(self, data: bytes, at: int) -> int:
        return packets.size_of(data, at)

    def handle_frame(self, frame: bytes) -> Iterable[Message]:
        # Fast path: from one user to another.
        plain = packets.to_user(frame) if self._hello_sent and not self._copies else None
        if plain is not None and (not self._table or self._table.get(plain[0]) == "user"):
            kind, user, payload = plain
            return (Message(kinds.PUSH, NAMES[kind], payload, codec_of(payload), 0, 0, {kinds.USER: user}),)
        body = Reader(frame)
        if not self._hello_sent:
            return (self._connect(body),)
        match body.type:
            case packets.MESSAGE:
                return self._message(body.byte(), _forwarded_properties(body), body.rest())
            case packets.REQUEST:
                number, name = body.data(2), names.to_name(body.text())
                return (
                    _message_with(kinds.PULL, name, _forwarded_properties(body), body.rest(), self.add_pending(number)),
                )
            case packets.RESPONSE:
                return self._response(
                    self._calls.pop(body.data(2), 0), body.byte(), _forwarded_properties(body), body.rest()
                )
            case packets.PING:
                self.line.write(packet(packets.PONG))
            case packets.CLOSE:
                return (write(kinds.GOODBYE, Goodbye(kinds.NORMAL)),)
            case packets.PONG | packets.CONNECT | packets.CONNACK:
                pass
            case _:
                raise errors.RemoteProtocolError(f"the type {body.type} of a packet is unknown")
        return NOTHING

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedMessage)
        message = shared.message
        if message.kind == kinds.PUSH and message.fields is None:
            # Fast path: from one user to another.
            user = self.identity.user
            if self._own_user_properties[0] != user:
                self._own_user_properties = user, packets.properties({USER: user} if user else {})
            body = mapping.BYTES.get(message.name, b"\0") + self._own_user_properties[1] + message.body
            self.line.write(packets.head(packets.MESSAGE, len(body)), body, key, flags)
        elif message.kind in ONE_WAY_KINDS:
            self.line.write(b"", shared.packet or self._encode_message(shared), key, flags)
        elif message.kind in ANSWERS:
            self._answered(message)
        elif message.kind == kinds.PULL:
            self._call(message)
        elif message.kind == kinds.CANCEL:
            self._calls.pop(_id_of(message), None)
        elif message.kind == kinds.PING:
            self.line.write(packet(packets.PING))
        elif message.kind == kinds.WELCOME:
            self._welcomed = True
            self._write_code(packets.CONNACK, mapping.ACCEPTED)
        elif message.kind == kinds.GOODBYE:
            if self.refused is not None and not self._welcomed:
                self._write_code(
                    packets.CONNACK, mapping.SERVER_ERROR if self.refused.temporary else mapping.AUTH_FAILED
                )
            else:
                reason = read(message, Goodbye).reason
                self._write_code(packets.CLOSE, mapping.CLOSE_CODES.get(reason, mapping.INTERNAL_ERROR))

    # --- from the client --------------------------------------------------------------------------------------------

    def _connect(self, body: Reader) -> Message:
        if body.type != packets.CONNECT:
            raise errors.RemoteProtocolError("CONNECT is expected first")
        self._hello_sent = True
        _, user, client, password = body.byte(), body.text(), body.text(), body.text()
        self._client = client
        options = self.setting.listener.cable
        shared = str(options.shared_password)
        if shared and not hmac.compare_digest(password.encode(), shared.encode()):
            self._write_code(packets.CONNACK, mapping.AUTH_FAILED)
            self.line.rejected(errors.Unauthenticated(WRONG_PASSWORD), kinds.HELLO)
            raise errors.RemoteProtocolError(WRONG_PASSWORD)
        if shared or not options.passwords:
            password = ""
        if is_token(password):
            return hello(Login(user=user, device=client, token=password, client=self.name))
        return hello(Login(user=user, device=client, password=password, client=self.name))

    def _message(self, kind: int, properties: Properties, payload: bytes) -> Iterable[Message]:
        named: To = "user" if USER in properties else "channel" if CHANNEL in properties else "procedure"
        to = self._table.get(kind) if self._table else named
        if kind not in self._copies:
            return self._routed(to, kind, properties, payload)
        routing = {"toUser": properties.get(USER), "toChannel": properties.get(CHANNEL), "fromClient": self._client}
        copy = _message_with(
            kinds.PUBLISH, self._copies[kind], {}, payload, more={k: v for k, v in routing.items() if v}
        )
        routed = self._routed(to, kind, properties, payload)
        return (*routed, copy) if routed or to == "none" else NOTHING

    def _routed(self, to: To | None, kind: int, properties: Properties, payload: bytes) -> tuple[Message, ...]:
        if to == "user" and USER in properties:
            return (
                _message_with(kinds.PUSH, NAMES[kind], properties, payload, fields={kinds.USER: properties.pop(USER)}),
            )
        if to == "channel" and CHANNEL in properties:
            channel = names.to_name(properties.pop(CHANNEL))
            declared = {mapping.KIND: str(kind)} if kind else None
            return (_message_with(kinds.PUBLISH, channel, properties, payload, more=declared),)
        if to == "all":
            return (_message_with(kinds.PUSH, NAMES[kind], properties, payload, 0, {kinds.ALL: True}, mapping.TO_ALL),)
        if to == "procedure":
            return (_message_with(kinds.PUSH, NAMES[kind], properties, payload),)
        if to != "none":
            reason = "is not in cable.kinds" if to is None else f"names no {to}"
            self.setting.warn("cable kind", f"cable: dropped a message of kind {kind} that {reason}")
        return NOTHING

    def _response(self, seq: int, status: int, properties: Properties, payload: bytes) -> Iterable[Message]:
        if not seq:
            return NOTHING
        if status == mapping.OK:
            return (_message_with(kinds.REPLY, "", properties, payload, seq),)
        code = mapping.ERRORS.get(status, errors.APPLICATION_CODE_MIN)
        error_message = payload.decode(errors="replace") or f"the client answered with the status {status}"
        fields: Fields = {kinds.ERROR_CODE: code, kinds.OUTCOME: "unknown"}
        return (Message(kinds.ERROR, "", error_message.encode(), kinds.TEXT, 0, seq, fields),)

    # --- to the client ----------------------------------------------------------------------------------------------

    def _encode_message(self, encoded: EncodedMessage) -> bytes:
        """Encode a push or event with its body unchanged, and add the destination user or channel as a property."""
        message, user = encoded.message, self.identity.user
        properties = properties_of(message)
        for_all = message.kind == kinds.EVENT or mapping.TO_ALL.items() <= message.get(kinds.METADATA, {}).items()
        if message.kind == kinds.EVENT:
            properties = _prepend_property(CHANNEL, names.to_text(message.name), properties)
        elif user and not for_all:
            properties = _prepend_property(USER, user, properties)
        body = b"%c%b%b" % (mapping.kind_of(message), packets.properties(properties), message.body)
        found = packet(packets.MESSAGE, body)
        if for_all:
            encoded.packet = found
        return found

    def _answered(self, message: Message) -> None:
        """Send the response to a request. Only the last part of a streamed reply is sent."""
        number = self.answered(message)
        if number is None:
            if message.kind == kinds.ERROR and message.get(kinds.ERROR_CODE) != errors.NoReceiver.code:
                self.log_error(message, f"a message to {message.name} is refused")
        elif not message.flags & kinds.MORE:
            status, payload = mapping.OK, message.body
            if message.kind == kinds.ERROR:
                status = mapping.STATUSES.get(message.get(kinds.ERROR_CODE), mapping.FAILED)
                payload = error_text(message).encode()
            body = b"%b%c%b%b" % (number, status, packets.properties(properties_of(message)), payload)
            self.line.write(packets.head(packets.RESPONSE, len(body)), body)

    def _call(self, message: Message) -> None:
        number = _id_of(message)
        if number in self._calls:
            self.refuse(message, errors.Full("the client has not answered an earlier call with this id"))
            return
        self._calls[number] = message.seq
        before = number + packets.text(names.to_text(message.name)) + packets.properties(properties_of(message))
        body = before + message.body
        self.line.write(packets.head(packets.REQUEST, len(body)), body)

    def _write_code(self, type_: int, code: int) -> None:
        self.line.write(packet(type_, bytes((code,)) + NO_PROPERTIES))


def _forwarded_properties(body: Reader) -> Properties:
    """Read the properties to forward.

    The client ID is omitted, because it serves only to identify the sender of a datagram.
    """
    properties = body.properties()
    properties.pop(CLIENT, None)
    return properties


def _message_with(
    kind: int,
    name: str,
    properties: Properties,
    payload: bytes,
    seq: int = 0,
    fields: Fields | None = None,
    more: dict[str, str] | None = None,
) -> Message:
    """Build a message whose metadata combines ``properties`` and ``more``."""
    if properties or more:
        fields = {**(fields or {}), kinds.METADATA: metadata_of(properties) | (more or {})}
    return Message(kind, name, payload, codec_of(payload), 0, seq, fields)


def _prepend_property(key: int, value: str, properties: Properties) -> Properties:
    """Add a property at the start of a list of properties.

    It replaces any property with the same key, so the sender cannot forge it. It comes first so that it is kept if the
    list is too long and gets truncated.
    """
    properties.pop(key, None)
    return {key: value} | properties


def _id_of(call: Message) -> bytes:
    return (call.seq % IDS).to_bytes(2)


@lru_cache(TABLES_KNOWN_MAX)
def _table_of(options: Options) -> dict[int, To]:
    return {each.kind: each.to for each in options.kinds}


@lru_cache(TABLES_KNOWN_MAX)
def _copies_of(options: Options) -> dict[int, str]:
    return {each.kind: each.channel for each in options.copies}
