"""The state machine of an MQTT client connection.

    waiting ──CONNECT──▶ checking ──welcome──▶ open ──DISCONNECT──▶ closed
                                                 └──a limit──▶ closing ──▶ closed

An invalid packet closes the connection in any state. Packets that the client sends before it receives CONNACK stay in
order, because the core buffers them. While the connection is closing, input is ignored, and earlier publications are
still acknowledged.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from relay.dialects.base import (
    BirthReporter,
    DialectProtocol,
    DialectScheduler,
    ListenerSettings,
    RunReader,
    SessionState,
    SharedEncoding,
)
from relay.dialects.challenge_auth import AuthChallenge
from relay.dialects.mqtt import codec, codes
from relay.dialects.mqtt.codec import Properties, Reader
from relay.dialects.mqtt.codes import PROTOCOL, WITH_WILL, MqttLimitError, MqttProtocolError
from relay.dialects.mqtt.connect import (
    BRIDGE_STATE,
    ID_BYTES,
    TOKEN,
    ConnectResult,
    PreConnackBuffer,
    decode_credential,
    will_of,
)
from relay.dialects.mqtt.framing import PAYLOAD_LIMIT, PacketFramer
from relay.dialects.mqtt.inbound import BirthWatch, InboundPublishes
from relay.dialects.mqtt.outbound import PACKET_BYTES_MAX, OutboundPublishes
from relay.dialects.mqtt.packets import (
    AUTH,
    CONNACK,
    CONNECT,
    DISCONNECT,
    PINGRESP,
    PUBREL,
    V5,
    Ack,
    Auth,
    Connect,
    Disconnect,
    Ping,
    Publish,
    Subscribe,
    Unsubscribe,
    UnsupportedVersion,
    read,
)
from relay.dialects.mqtt.payload import EncodedPublish
from relay.dialects.mqtt.plain_packets import NOTHING, PlainPackets
from relay.dialects.mqtt.requests import SubscribeHandler
from relay.dialects.mqtt.session_state import MqttSessionState
from relay.dialects.mqtt.topics import PROVIDED, RESPONSE_PREFIX, SHARE
from relay.errors import Denied, RelayError, RemoteProtocolError, Unauthenticated
from relay.wire import kinds
from relay.wire._subscribe_fields import AFTER_LOGIN
from relay.wire.handshake import Goodbye, Welcome, write
from relay.wire.handshake import read as read_body
from relay.wire.message import Fields, Message
from relay.wire.runs import Run
from relay.wire.size_limits import describe_excess

WAITING: Final = 0
CHECKING: Final = 1
OPEN: Final = 2
CLOSING: Final = 3
CLOSED: Final = 4

PING_RESPONSE: Final = bytes((PINGRESP, 0))
REASONS_FIT: Final = 2048
"""Reason strings are omitted for clients whose maximum packet size is below this, since they might not fit."""
PACKETS_PER_PONG: Final = 2000
"""A turn can end only after a message, and packets such as PINGREQ yield none. So long input also yields pongs."""
RENEWAL_S_MIN: Final = 1.0
RENEWAL_S_MAX: Final = 60.0


class MqttProtocol(DialectProtocol, BirthReporter, RunReader):
    """Translates between one MQTT client and the core, dispatching each packet to its handler."""

    name = "mqtt"
    encode = EncodedPublish
    registers_per_connection = True

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self.state = WAITING
        self.level = 0
        self._options = setting.listener.mqtt
        self.framer = PacketFramer()
        self.reads_partial_messages = self._options.payload_bytes_max is not None
        self._session_state = MqttSessionState()
        self.ready = self._session_state.subscriptions.ready
        self._will: tuple[float, Message] | None = None
        self._limit_reason: int | None = None
        """The reason code of the limit for which the connection is closing."""
        self._has_credentials = False
        self._sends_reasons = False
        """Whether rejections include a reason string."""
        self._scheduler: DialectScheduler | None = None
        self._renewal_s = RENEWAL_S_MIN
        self._is_renewal_scheduled = False
        # Set when CONNECT arrives.
        self._negotiated: ConnectResult
        self._inbound: InboundPublishes
        self._outbound: OutboundPublishes
        self._plain_packets: PlainPackets
        self._requests: SubscribeHandler

    # --- from the client ------------------------------------------------------------------------------------------

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        self._scheduler = turns
        return NOTHING

    def receive(self, data: bytes) -> Iterable[Message]:
        """Parse incoming bytes. On a WebSocket, packets need not be aligned with messages."""
        self.framer.feed(data)
        if self.state == OPEN:
            # A small packet usually arrives alone, and then needs no generator.
            messages = self._plain_packets.take_only(self.frame_bytes_max)
            if messages is not None:
                return messages
        return self._receive_packets()

    def _receive_packets(self) -> Iterator[Message]:
        """Handle every complete packet in the framer, and yield the resulting messages."""
        framer = self.framer
        packet_count = 0
        try:
            while self.state < CLOSING:
                packet_count += 1
                if packet_count > PACKETS_PER_PONG and self.state != WAITING:
                    packet_count = 0
                    yield Message(kinds.PONG)

                messages = self._plain_packets.take(self.frame_bytes_max) if self.state == OPEN else None
                if messages is not None:
                    yield from messages
                    continue

                bounds = framer.next(self.frame_bytes_max, self.limit_name)
                if bounds is None:
                    return
                first_byte, start, end = bounds
                body = Reader(framer.data, start, end, self._options.packet_items_max)
                if self.state == WAITING:
                    if first_byte != CONNECT:
                        raise MqttProtocolError(None, "CONNECT expected")
                    yield self._handle_connect(read(first_byte, body, 0))
                    if not self._negotiated.connect.clean:
                        yield from self._after_login(self._requests.restore_subscriptions())
                    continue

                packet = read(first_byte, body, self.level)
                if self.state == CHECKING and self._negotiated.method and type(packet) not in (Auth, Disconnect):
                    raise MqttProtocolError(PROTOCOL, "only AUTH and DISCONNECT are allowed during authentication")
                if type(packet) is Publish:
                    message = self._inbound.publish(packet, framer.take_refusal())
                    if message is not None:
                        yield message
                else:
                    yield from _HANDLERS[type(packet)](self, packet)
        except RemoteProtocolError as error:
            if isinstance(error, MqttLimitError) and self.state == OPEN:
                self.state = CLOSING
                self._limit_reason = error.reason
                self._inbound.close_at_limit(error)
                return
            self.failed = error
            if isinstance(error, UnsupportedVersion):
                self.level = error.level

    def extend_run(self, run: Run) -> None:
        if self.state == OPEN:
            self._plain_packets.extend_run(run, self.frame_bytes_max)

    def has_stopped_reading(self) -> bool:
        return self.state >= CLOSING

    def _handle_connect(self, packet: Any) -> Message:
        assert isinstance(packet, Connect)
        self._claimed_names = packet.user, packet.client
        self.level = packet.level
        properties = packet.properties
        bytes_max = properties.get(codec.PACKET_MAX, PACKET_BYTES_MAX)
        self._has_credentials = packet.password is not None or codec.METHOD in properties
        self._sends_reasons = bool(properties.get(codec.REQUEST_PROBLEM_INFO, 1)) and bytes_max >= REASONS_FIT

        generated_id = f"mqtt-{self.setting.random_bytes(ID_BYTES).hex()}"
        negotiated = self._negotiated = ConnectResult(packet, self._options, generated_id)
        self.password_optional = not negotiated.method
        self._limit_payloads(packet)

        if packet.will is not None and packet.will.topic.startswith(BRIDGE_STATE):
            ignored = Denied("the will of a bridge is ignored, because $SYS is reserved for the server")
            self.line.rejected(ignored, kinds.WILL, packet.will.topic)
        elif packet.will is not None:
            try:
                self._will = will_of(packet.will, self._options.guess_payload)
            except RelayError as error:
                raise MqttProtocolError(codes.OF_ERRORS[error.code], f"the will: {error}") from None

        self.state = CHECKING
        self.window_s = negotiated.session_s
        in_flight_max = min(properties.get(codec.RECEIVE_MAX, self._options.in_flight_max), self._options.in_flight_max)
        window = self._session_state.window
        window.in_flight_max = in_flight_max
        window.waiting_max = self._options.waiting_max
        window.waiting_bytes_max = self._options.waiting_bytes_max
        window.in_flight_bytes_max = self._options.in_flight_bytes_max
        if properties.get(codec.REQUEST_RESPONSE_INFO):
            self._session_state.response_prefix = f"{RESPONSE_PREFIX}{self.setting.random_bytes(ID_BYTES).hex()}/"

        buffer = PreConnackBuffer(self.line)
        self._inbound = InboundPublishes(
            self._session_state, buffer, self.level, self.setting, self._options, self._sends_reasons
        )
        self._outbound = OutboundPublishes(self._session_state, buffer, self.level, bytes_max, self.setting.wall)
        self._plain_packets = PlainPackets(self.framer, self._inbound, self._outbound)
        subscriptions_max = self.setting.limits.subscriptions_max
        self._requests = SubscribeHandler(
            self._session_state, buffer, self.level, self._options, subscriptions_max, packet.bridge
        )
        if packet.will is not None and self._will is not None:
            self._inbound.birth = BirthWatch(packet.will.topic.encode())
        return write(kinds.HELLO, negotiated.login())

    def _limit_payloads(self, packet: Connect) -> None:
        """Apply ``mqtt.payload_bytes_max`` to the will in ``packet``, and to the publications that follow."""
        setting = self._options.payload_bytes_max
        if setting is None:
            return
        bytes_max = codec.LENGTH_MAX if setting == "auto" else setting
        if packet.will is not None and len(packet.will.payload) > bytes_max:
            text = describe_excess("will", len(packet.will.payload), bytes_max, PAYLOAD_LIMIT)
            raise MqttProtocolError(codes.TOO_LARGE, text)
        self.framer.skip_payloads(bytes_max, has_properties=packet.level == V5)

    def _after_login(self, requests: Iterator[Message]) -> Iterable[Message]:
        """Postpone the generator ``requests`` until the client's identity and its earlier session are known."""
        if self.identity is None:
            return (Message(kinds.PONG, fields={AFTER_LOGIN: requests}),)
        return requests

    def _handle_subscribe(self, packet: Subscribe) -> Iterable[Message]:
        def requests() -> Iterator[Message]:
            yield from self._requests.subscribe(packet, self.identity)

        if any(request.no_local and request.filter.startswith(SHARE) for request in packet.requests):
            return requests()  # This is a protocol error, which only ``receive`` can report.
        return self._after_login(requests())

    def _handle_unsubscribe(self, packet: Unsubscribe) -> Iterable[Message]:
        return self._after_login(self._requests.unsubscribe(packet))

    def _handle_ack(self, packet: Ack) -> Iterable[Message]:
        if packet.kind == PUBREL:
            self._inbound.release(packet.id)
        else:
            self._outbound.acknowledged(packet.kind, packet.id, packet.code)
        return NOTHING

    def _handle_ping(self, packet: Ping) -> Iterable[Message]:
        self._inbound.output.write(PING_RESPONSE)
        return self._requests.withdraw_abandoned_parts()  # A refusal that has come late cannot yield requests itself.

    def _handle_disconnect(self, packet: Disconnect) -> Iterable[Message]:
        expiry_s = packet.properties.get(codec.SESSION_EXPIRY)
        if expiry_s is not None:
            if expiry_s and not self.window_s:
                raise MqttProtocolError(PROTOCOL, "DISCONNECT cannot prolong a session that ends with its connection")
            self.window_s = self._negotiated.cap_session_expiry(expiry_s)

        if packet.code != WITH_WILL:
            self._will = None
        self.state = CLOSED
        yield write(kinds.GOODBYE, Goodbye(kinds.NORMAL, reconnect=bool(self.window_s)))

    def _reject_second_connect(self, packet: Connect) -> Iterable[Message]:
        raise MqttProtocolError(PROTOCOL, "CONNECT may be sent only once")

    def _handle_auth(self, packet: Auth) -> Iterable[Message]:
        """Continue the authentication exchange, or refresh the token."""
        method = self._negotiated.method
        if not method or packet.properties.get(codec.METHOD) != method:
            raise MqttProtocolError(PROTOCOL, "AUTH must name the method that CONNECT named")

        data = decode_credential(packet.properties.get(codec.DATA, b""))
        if self.state == CHECKING:
            if packet.code != codes.CONTINUE or not self.line.answered(data):
                raise MqttProtocolError(PROTOCOL, "AUTH is not expected now")
            return NOTHING

        if packet.code != codes.REAUTHENTICATE or method != TOKEN:
            raise MqttProtocolError(codes.BAD_METHOD, f"only the method {TOKEN} supports a new authentication")
        return self._requests.refresh(data)

    # --- to the client --------------------------------------------------------------------------------------------

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedPublish)
        message = shared.message
        kind = message.kind
        if kind == kinds.EVENT:
            self._outbound.deliver_event(shared, key, flags)
        elif kind >= kinds.SESSION_KIND_MIN:
            is_new = self._session_state.window.record_unnumbered()
            if is_new and kind == kinds.UNSUBSCRIBE:
                # MQTT has no packet with which a server ends a subscription, so only the operator can be told.
                reason = message.body.decode(errors="replace")
                self.line.rejected(Denied(f"the subscription has ended: {reason}"), kinds.SUBSCRIBE, message.name)
            elif is_new and kind in (kinds.REPLY, kinds.ERROR) and message.seq:
                calls = self._inbound.calls
                result = calls.convert_reply(message) if calls else None
                if result is not None:
                    self._outbound.deliver_result(EncodedPublish(result))
                elif not self._inbound.handle_reply(message):
                    self._requests.handle_reply(message)
                elif self._inbound.refused is not None and self.state == OPEN:
                    self.state = CLOSING
            elif is_new and kind in (kinds.PULL, kinds.PUSH):
                self._send_call(shared)
            elif is_new and kind in (kinds.UNREGISTER, kinds.ERROR):
                self._handle_lost_registration(message)
        elif kind == kinds.WELCOME:
            self._send_connack(read_body(message, Welcome))
        elif kind == kinds.GOODBYE:
            self._send_close(read_body(message, Goodbye))

    def _send_call(self, shared: EncodedPublish) -> None:
        """Pass a call or a push to the procedure's provider, or fail it at once."""
        call = shared.message
        try:
            self._outbound.deliver_call(EncodedPublish(self._inbound.calls.convert_call(call)))
        except RelayError as error:
            shared.discard()
            self.line.rejected(error, call.kind, call.name)
            if call.seq and self._scheduler is not None:
                fields: Fields = {kinds.ERROR_CODE: error.code, kinds.OUTCOME: "not_done"}
                self._scheduler.tell(Message(kinds.ERROR, "", str(error).encode(), kinds.TEXT, 0, call.seq, fields))

    def _handle_lost_registration(self, notice: Message) -> None:
        """Register again later, because MQTT cannot tell the client that a granted subscription has no effect.

        The rival may well be the client's own earlier session, on a node that has failed.
        """
        if not self._session_state.subscriptions.uses(PROVIDED + notice.name):
            return
        if notice.kind == kinds.UNREGISTER:
            reason = notice.body.decode(errors="replace")
            self.line.rejected(Denied(f"the registration has ended: {reason}"), kinds.REGISTER, notice.name)
        if self._scheduler is not None and not self._is_renewal_scheduled:
            self._is_renewal_scheduled = True
            self._scheduler.after(self._renewal_s, self._renew_registrations)
            self._renewal_s = min(2 * self._renewal_s, RENEWAL_S_MAX)

    def _renew_registrations(self) -> None:
        self._is_renewal_scheduled = False
        if self._scheduler is not None:
            # The requests are built when the core takes them, so that none follows the client's UNSUBSCRIBE.
            self._scheduler.tell(Message(kinds.PONG, fields={AFTER_LOGIN: self._requests.renew_registrations()}))

    def can_receive(self, message: Message) -> bool:
        return self._session_state.can_receive(message)

    def challenge(self, question: AuthChallenge) -> None:
        self._negotiated.challenge = question
        properties = {codec.METHOD: question.method, codec.DATA: question.extra["data"].encode()}
        self.line.write(codec.packet(AUTH, bytes((codes.CONTINUE,)), codec.properties(properties)))

    def _send_connack(self, welcome: Welcome) -> None:
        self.state = OPEN
        self._outbound.welcome = welcome
        self.line.write(
            self._negotiated.encode_connack(welcome.resumed, self.frame_bytes_max, self._session_state.response_prefix)
        )

        buffer = self._inbound.output
        assert isinstance(buffer, PreConnackBuffer)
        for handler in (self._inbound, self._outbound, self._requests):
            handler.output = self.line
        for frame in buffer.frames:
            self.line.write(frame)

    def _send_close(self, goodbye: Goodbye) -> None:
        """Report the close reason in CONNACK or, for an open MQTT 5 connection, in DISCONNECT."""
        previous_state = self.state
        self.state = CLOSED
        reason = self._limit_reason or codes.OF_CLOSES.get(goodbye.reason, codes.UNSPECIFIED)
        if isinstance(self.failed, MqttProtocolError):
            if self.failed.reason is None:
                return
            reason = self.failed.reason

        if previous_state in (OPEN, CLOSING):
            if self._requests.refusal:
                reason = codes.DENIED
                goodbye = Goodbye(kinds.UNAUTHORIZED, text=self._requests.refusal)
            if goodbye.reconnect_to:
                reason = codes.OTHER_SERVER
            if self.level == V5:
                self.line.write(codec.packet(DISCONNECT, bytes((reason,)), self._encode_close_properties(goodbye)))
            return

        if previous_state == CLOSED or not self.level or goodbye.reason == kinds.HANDSHAKE_TIMEOUT:
            return
        if self.refused is not None and not self.refused.temporary:
            reason = codes.OF_ERRORS.get(self.refused.code, reason)
            if isinstance(self.refused, Unauthenticated) and self._has_credentials:
                reason = codes.BAD_LOGIN

        return_code = codes.v311_refusal(reason)
        if self.level == V5:
            self.line.write(
                codec.packet(CONNACK, bytes((0, codes.connack_reason(reason))), self._encode_close_properties(goodbye))
            )
        elif return_code is not None:
            self.line.write(bytes((CONNACK, 2, 0, return_code)))

    def _encode_close_properties(self, goodbye: Goodbye) -> bytes:
        text = goodbye.text or goodbye.name
        properties: Properties = {codec.REASON: text} if text and self._sends_reasons else {}
        if goodbye.reconnect_to:
            properties[codec.OTHER_SERVER] = goodbye.reconnect_to
        return codec.properties(properties)

    # --- the session ----------------------------------------------------------------------------------------------

    def report_gap(self) -> bool:
        # QoS 0 allows losses, and a disconnection would publish the client's will.
        return not self._session_state.reliable_names()

    def recall(self, memory: SessionState | None) -> SessionState | None:
        if isinstance(memory, MqttSessionState):
            new_state = self._session_state
            self._session_state = memory
            memory.join(new_state)
            memory.window.in_flight_max = new_state.window.in_flight_max
            memory.window.waiting_max = new_state.window.waiting_max
            memory.window.waiting_bytes_max = new_state.window.waiting_bytes_max
            memory.window.in_flight_bytes_max = new_state.window.in_flight_bytes_max
            memory.window.resumed()
            for handler in (self._inbound, self._outbound, self._requests):
                handler.session_state = memory
        elif not self.window_s:
            return None

        self._outbound.is_resumable = True
        keys = self._session_state.publish_keys
        keys.prefix = keys.prefix or f"mqtt-{self.setting.random_bytes(ID_BYTES).hex()}"
        return self._session_state

    def closed(self) -> None:
        self._scheduler = None
        if hasattr(self, "_requests"):  # The connection can end before CONNECT.
            self._requests.abandon_acks()
            if self._inbound.birth is not None:
                self._inbound.birth.close()

    def watch_birth(self, callback: Callable[[], object]) -> None:
        if self._inbound.birth is not None:
            self._inbound.birth.set_callback(callback)

    def knows(self, memory: SessionState) -> bool:
        return isinstance(memory, MqttSessionState)

    def will_messages(self) -> Iterable[tuple[float, Message]]:
        """Return the will message, if there is one."""
        return () if self._will is None else (self._will,)

    def unfinished(self) -> Iterable[Message]:
        return self._outbound.unfinished()

    @property
    def busy(self) -> bool:  # type: ignore[override]  # a plain attribute in the base class
        return self._session_state.window.backlog_bytes > 0

    @property
    def in_flight_max(self) -> int:  # type: ignore[override]  # a plain attribute in the base class
        return self._session_state.window.in_flight_max

    @property
    def own_queue_bytes(self) -> int:  # type: ignore[override]  # a plain attribute in the base class
        return self._session_state.window.backlog_bytes

    def _queued_messages(self) -> Iterable[SharedEncoding]:
        return (delivery[0] for delivery in self._session_state.window.waiting())

    def close_code(self, reason: int) -> int:
        """Always close the WebSocket normally, because MQTT reports the reason itself."""
        return 1000


_HANDLERS: Final[dict[type, Callable[[MqttProtocol, Any], Iterable[Message]]]] = {
    Ack: MqttProtocol._handle_ack,
    Ping: MqttProtocol._handle_ping,
    Subscribe: MqttProtocol._handle_subscribe,
    Unsubscribe: MqttProtocol._handle_unsubscribe,
    Disconnect: MqttProtocol._handle_disconnect,
    Connect: MqttProtocol._reject_second_connect,
    Auth: MqttProtocol._handle_auth,
}
