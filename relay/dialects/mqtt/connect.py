"""Converts an MQTT CONNECT packet to a relay login, and builds the CONNACK.

Wrong credentials get the code 4 in MQTT 3, or 0x86 in MQTT 5. An expired token, or missing credentials where they are
required, get 5 or 0x87. A client whose will exceeds a size in ``mqtt.payload_bytes_max`` cannot connect.

A Mosquitto bridge receives the retain flag as it was published. Its state messages and its will under
``$SYS/broker/connection/`` are ignored.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any, Final

from relay.dialects.challenge_auth import CHALLENGE_PLACEHOLDER, AuthChallenge, is_token
from relay.dialects.mqtt import codec as wire
from relay.dialects.mqtt import scram
from relay.dialects.mqtt.codec import Properties
from relay.dialects.mqtt.codes import BAD_METHOD, CLIENT_ID, MqttProtocolError
from relay.dialects.mqtt.packets import CONNACK, V5, Connect, Will
from relay.dialects.mqtt.payload import codec_of, fields_of
from relay.dialects.mqtt.topics import name_of
from relay.wire import kinds
from relay.wire.handshake import Login
from relay.wire.loss_reasons import LossReason
from relay.wire.message import Message
from relay.wire.names import NAME_BYTES_MAX

if TYPE_CHECKING:
    from relay.config.mqtt import Mqtt
    from relay.dialects.base import DialectOutput
    from relay.errors import RelayError

ID_BYTES: Final = 12
KEEP_ALIVE_FACTOR: Final = 1.5
"""A client times out after this many keep-alive intervals without a packet (MQTT 5 section 3.1.2.10)."""
NEVER_EXPIRES: Final = 0xFFFF_FFFF
TOKEN: Final = "relay-token"
"""The authentication method that lets a client refresh its JSON Web Token without reconnecting."""
BRIDGE_STATE: Final = "$SYS/broker/connection/"
"""The prefix of the topics on which a Mosquitto bridge reports its state. The bridge's will message uses one too."""
_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f]")


class ConnectResult:
    """The connection parameters negotiated from a CONNECT packet.

    The constructor raises ``MqttProtocolError`` for an invalid client ID or an unknown authentication method.

    Attributes:
        session_s: The granted session expiry interval.
        assigned_client_id: The client ID that relay assigned, or "" if the client supplied its own.
    """

    __slots__ = ("_options", "assigned_client_id", "challenge", "connect", "keep_alive_s", "method", "session_s")

    def __init__(self, connect: Connect, options: Mqtt, generated_id: str) -> None:
        self.connect = connect
        self._options = options
        client_id = connect.client
        if len(client_id.encode()) > NAME_BYTES_MAX or _CONTROL.search(client_id):
            raise MqttProtocolError(
                CLIENT_ID, f"a client id has at most {NAME_BYTES_MAX} bytes, and no control characters"
            )
        if not client_id and connect.level != V5 and not connect.clean:
            raise MqttProtocolError(CLIENT_ID, "a persistent session (Clean Session 0) needs a client id")
        self.assigned_client_id = "" if client_id else generated_id

        self.method: str = connect.properties.get(wire.METHOD, "")
        if self.method not in ("", TOKEN, scram.METHOD):
            raise MqttProtocolError(BAD_METHOD, f"the method {self.method!r} is unknown; use {TOKEN} or {scram.METHOD}")
        self.challenge: AuthChallenge | None = None

        requested_s = NEVER_EXPIRES
        if connect.level == V5:
            requested_s = connect.properties.get(wire.SESSION_EXPIRY, 0)
        elif connect.clean:
            requested_s = 0
        self.session_s = self.cap_session_expiry(requested_s)

        self.keep_alive_s = connect.keep_alive_s
        keep_alive_s_max = int(options.keep_alive_s_max)
        if connect.level == V5 and keep_alive_s_max and not 0 < self.keep_alive_s <= keep_alive_s_max:
            self.keep_alive_s = keep_alive_s_max

    def cap_session_expiry(self, requested_s: int) -> float:
        """Limit a requested session expiry interval to the configured maximum, in seconds."""
        return min(math.inf if requested_s == NEVER_EXPIRES else requested_s, self._options.session_s_max)

    def login(self) -> Login:
        """Build the login.

        A password that looks like a JSON Web Token is treated as a token, regardless of the user name.
        """
        connect = self.connect
        user = connect.user
        info = None
        password = decode_credential(connect.password or b"")
        uses_token = is_token(password)
        if self.method:
            data = decode_credential(connect.properties.get(wire.DATA, b""))
            uses_token = self.method == TOKEN
            password = data if uses_token else CHALLENGE_PLACEHOLDER
            if not uses_token:
                user = scram.user_of(data)
                info = {"wamp": {"method": self.method, "extra": {"first": data}}}

        return Login(
            user="" if uses_token else user,
            password="" if uses_token else password,
            token=password if uses_token else "",
            info=info,
            device=self.assigned_client_id or connect.client,
            go_on=not connect.clean,
            silence_s=self.keep_alive_s * KEEP_ALIVE_FACTOR,
            client="MQTT 5" if connect.level == V5 else "MQTT 3.1.1",
        )

    def encode_connack(self, present: bool, packet_bytes_max: int, response_prefix: str) -> bytes:
        """Encode a successful CONNACK.

        Args:
            present: The Session Present flag.
            response_prefix: The prefix of the client's response topics.
        """
        if self.connect.level != V5:
            return bytes((CONNACK, 2, present, 0))

        options = self._options
        properties: Properties = {wire.RECEIVE_MAX: options.receive_max, wire.PACKET_MAX: packet_bytes_max}
        if options.topic_aliases_max:
            properties[wire.ALIAS_MAX] = options.topic_aliases_max
        requested_s = self.connect.properties.get(wire.SESSION_EXPIRY, 0)
        if requested_s and self.session_s != requested_s:
            properties[wire.SESSION_EXPIRY] = int(self.session_s)
        if self.keep_alive_s != self.connect.keep_alive_s:
            properties[wire.KEEP_ALIVE] = self.keep_alive_s
        if self.assigned_client_id:
            properties[wire.ASSIGNED_ID] = self.assigned_client_id
        if response_prefix and self.connect.properties.get(wire.REQUEST_RESPONSE_INFO):
            properties[wire.RESPONSE_INFO] = response_prefix

        if self.method:
            properties[wire.METHOD] = self.method
        if self.challenge is not None:
            properties[wire.DATA] = self.challenge.welcome["data"].encode()
        return wire.packet(CONNACK, bytes((present, 0)), wire.properties(properties))


class PreConnackBuffer:
    """A ``DialectOutput`` that buffers writes until CONNACK has been sent.

    MQTT requires CONNACK to be the server's first packet.
    """

    gate: Any = None
    session: Any = None

    def __init__(self, output: DialectOutput) -> None:
        self._output = output
        self.frames: list[bytes] = []

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        """Buffer a packet."""
        self.frames.append(head + body)

    def ping(self) -> None:
        """Do nothing, because the client is not connected yet."""

    def changed(self) -> None:
        """Do nothing, because no state is stored yet."""

    def answered(self, answer: object) -> bool:
        """Return False. Challenges go through the connection's real output."""
        return False

    def overflow(self) -> None:
        """Do nothing. This buffer cannot overflow, because it holds only responses to the limited input read so far."""

    def disconnect(self, reason: int, text: str) -> None:
        """Close the connection."""
        self._output.disconnect(reason, text)

    def rejected(self, error: RelayError, kind: int, name: str = "") -> None:
        """Record a rejected packet."""
        self._output.rejected(error, kind, name)

    def lost(self, reason: LossReason, name: str = "") -> None:
        """Report a dropped message."""
        self._output.lost(reason, name)


def decode_credential(data: bytes) -> str:
    """Decode a credential. If it is not UTF-8, return a placeholder that never authenticates."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return CHALLENGE_PLACEHOLDER


def will_of(will: Will, guess: bool) -> tuple[float, Message]:
    """Convert a will to its delay in seconds and its message. Raises ``BadName`` or ``Denied`` for a bad topic."""
    properties = will.properties
    flags = kinds.RETAINED if will.retain else 0
    if not will.qos:
        flags |= kinds.UNRELIABLE
    fields = fields_of(properties) if properties else None
    if will.qos == 2:
        fields = (fields or {}) | {kinds.LEVEL: 2}

    codec = codec_of(will.payload, properties, guess)
    message = Message(kinds.PUBLISH, name_of(will.topic), will.payload, codec, flags, 0, fields)
    return float(properties.get(wire.WILL_DELAY, 0)), message
