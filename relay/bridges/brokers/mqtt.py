"""The bridge to an external MQTT 5 broker, built on paho-mqtt.

The library's I/O thread passes events to the reactor.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import attrs
from paho.mqtt.client import Client, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode
from paho.mqtt.matcher import MQTTMatcher
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import MQTTException, Properties  # type: ignore[attr-defined]  # 2.1 has it only here
from paho.mqtt.subscribeoptions import SubscribeOptions
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.bridges.brokers.batches import OrderedAcks
from relay.bridges.brokers.endpoints import WorkerThread
from relay.bridges.brokers.interfaces import (
    CONTENT_TYPE,
    ID,
    IDLE_S,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IReader,
    IWriter,
    RecordRejection,
    UnreadableRecord,
)
from relay.bridges.brokers.reconnect import ReceiveBuffer, log
from relay.config.bridges import Route, Source
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codes import MqttProtocolError
from relay.dialects.mqtt.packets import QOS_BITS, RETAIN
from relay.util.stdlib_tls import create_tls_context

SESSION_S: Final = 7 * 24 * 3600
"""How long the broker keeps a source's subscription and queued messages while relay is disconnected."""
PACKET_BYTES_MAX: Final = 1 << 28
FRAMING_BYTES: Final = 16
"""An upper bound on a packet's size, excluding its topic, properties and payload."""
PERMANENT_ERRORS: Final = (0x81, 0x90, 0x95, 0x99)
"""The reason codes for a malformed packet, an invalid topic, a packet that is too large and an invalid payload."""
REJECTIONS: Final = (*PERMANENT_ERRORS, 0x82, 0x87)
"""The reason codes with which a broker disconnects a client because of one message.

They are ``PERMANENT_ERRORS``, a protocol error (0x82) and a missing permission (0x87). The last two can be fixed by
reconfiguring the broker, so a message that is rejected with either of them is retried later.
"""
_MISPLACED_WILDCARD: Final = re.compile(r"[^/][+#]|\+[^/]|#.")
_SHARED_PREFIX: Final = re.compile(r"^\$(share/[^/]+|queue)/")
"""Matches the prefix of a shared subscription, which is not part of the topic filter.

``$queue`` is specific to EMQX.
"""


class _Client(Client):
    """A paho client whose callbacks run in the reactor thread."""

    def __init__(
        self,
        name: str,
        call_from_thread: Callable[..., None],
        connected: Callable[..., None],
        answered: Callable[..., None],
        ended: Callable[..., None],
        on_message: Callable[..., None],
    ) -> None:
        super().__init__(
            CallbackAPIVersion.VERSION2, name, protocol=MQTTv5, reconnect_on_failure=False, manual_ack=True
        )
        self.on_connect = lambda _, __, flags, code, properties: call_from_thread(
            connected, code, properties, flags.session_present
        )
        self.on_disconnect = lambda _, __, flags, code, properties: call_from_thread(
            ended, f"connection lost ({code})", code.value
        )
        self.on_publish = lambda _, __, packet_id, code, properties: call_from_thread(answered, packet_id, code)
        self.on_subscribe = lambda _, __, packet_id, codes, properties: call_from_thread(answered, packet_id, codes[0])
        self.on_unsubscribe = lambda _, __, packet_id, codes, properties: call_from_thread(
            answered, packet_id, codes[0]
        )
        self._pass_record = partial(call_from_thread, on_message)
        self.on_message = lambda _, __, message: self._pass_record(_to_record(message))

    def _handle_publish(self) -> MQTTErrorCode:
        # paho refuses some properties that brokers forward, such as a text with U+FEFF. That would end the connection,
        # and the broker would send the same message first on the next one.
        try:
            return super()._handle_publish()
        except MQTTException, UnicodeDecodeError:
            self._pass_record(_read_refused_publish(self._in_packet["command"], bytes(self._in_packet["packet"])))
            return MQTTErrorCode.MQTT_ERR_SUCCESS


class _Connection:
    """One connection to an MQTT broker.

    The callback ``on_message`` receives each incoming message as a ``BrokerRecord``.

    Attributes:
        reason_codes: Maps packet IDs to the reason codes that the broker returned.
        resumed: Whether the broker already had a session for this client.
        reason: The reason code with which the broker closed the connection.
    """

    def __init__(
        self,
        params: ConnectionParams,
        name: str,
        lost: Callable[[str], None] = lambda reason: None,
        on_message: Callable[..., None] = lambda message: None,
    ) -> None:
        self.error = ""
        self.reason = 0
        self.resumed = False
        self.server_properties: Any = None
        self.reason_codes: dict[int, Any] = {}
        self._params = params
        self._lost = lost
        self._closed = False
        self._thread = WorkerThread(params.reactor, f"mqtt {params.name}")
        self._waiting: tuple[Callable[[], bool], Deferred[None]] | None = None
        self.client = _Client(
            name, params.reactor.callFromThread, self._connected, self._answered, self._connection_ended, on_message
        )

    async def open(self, session: Any) -> None:
        """Connect to the broker.

        If ``session`` holds CONNECT properties, resume the previous session. If it is None, start a clean session.
        """
        client = self.client
        broker = self._params.broker
        if broker.username:
            client.username_pw_set(broker.username, str(broker.password))
        # paho tries a name's addresses in turn, and the whole attempt ends after ``timeout_s``. The first round allows
        # all of that, for a slow broker. Every other round allows half, which leaves time for a second address.
        round_number = self._params.attempt // len(broker.servers)
        client.connect_timeout = broker.timeout_s / 2 if round_number % 2 else broker.timeout_s
        try:
            await self._thread.call(partial(self._connect_in_thread, session, session is None))
        except (OSError, ValueError) as error:
            raise BrokerError(str(error)) from None
        await self.until(lambda: self.server_properties is not None)
        # paho reads this limit when sending, but its setter works only before connecting.
        client._max_inflight_messages = getattr(self.server_properties, "ReceiveMaximum", 0xFFFF)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` returns True. It is called again after each response from the broker."""
        self.check()
        if not condition():
            waiting: Deferred[None] = Deferred()
            self._waiting = (condition, waiting)
            await waiting
            self.check()

    def check(self) -> None:
        if self.error:
            raise BrokerError(self.error)

    async def request(self, send: Callable[[], tuple[object, int | None]]) -> Any:
        """Send a SUBSCRIBE or UNSUBSCRIBE packet, and return the broker's reason code."""
        _, packet_id = send()
        await self.until(lambda: packet_id in self.reason_codes)
        return self.reason_codes.pop(packet_id or 0)

    async def close(self, properties: Any = None) -> None:
        """Disconnect, with the given DISCONNECT properties. Later calls do nothing."""
        self._waiting = None
        self._connection_ended("closed")
        if not self._closed:
            self._closed = True
            await self._thread.call(partial(self._close_in_thread, properties), last=True)

    def _connect_in_thread(self, session: Any, clean: bool) -> None:
        broker = self._params.broker
        if broker.tls is not None:
            self.client.tls_set_context(create_tls_context(broker.tls.ca, broker.tls.certificate, broker.tls.key))
        self.client.connect(*self._params.server, round(broker.timeout_s), clean_start=clean, properties=session)
        self.client.loop_start()

    def _close_in_thread(self, properties: Any) -> None:
        self.client.disconnect(properties=properties)
        self.client.loop_stop()

    def _connected(self, code: Any, properties: Any, resumed: bool) -> None:
        if code.is_failure:
            self._connection_ended(f"the broker refused the connection: {code}")
        else:
            self.server_properties = properties
            self.resumed = resumed
            self._check_waiting()

    def _answered(self, packet_id: int, code: Any) -> None:
        self.reason_codes[packet_id] = code
        self._check_waiting()

    def _connection_ended(self, cause: str, reason: int = 0) -> None:
        if not self.error:
            self.error = cause
            self.reason = reason
            self._lost(cause)
            self._check_waiting()

    def _check_waiting(self) -> None:
        if self._waiting is None:
            return
        condition, waiting = self._waiting
        if self.error or condition():
            self._waiting = None
            waiting.callback(None)


@implementer(IReader)
class Reader:
    """Subscribes with QoS 1 in a persistent session.

    All nodes share that session, so only one node at a time runs the reader (see ``BrokerType.exclusive``).

    A message that does not match the source's topic must come from a former subscription. It is acknowledged and
    skipped.
    """

    def __init__(self, params: ConnectionParams, config: Source) -> None:
        self._params = params
        self._config = config
        self._matcher = MQTTMatcher()
        self._matcher[_SHARED_PREFIX.sub("", config.topic)] = True
        self._has_skipped = False
        self._receive_buffer = ReceiveBuffer(params.reactor, config.batch_max)
        self._unacknowledged: OrderedAcks[int] = OrderedAcks()
        name = params.shared_name if params.multi_node else params.own_name
        self._connection = _Connection(params, name, self._receive_buffer.lost, self._receive_buffer.add)

    async def open(self) -> None:
        connection = self._connection
        topic = self._config.topic
        await self._connect()
        options = SubscribeOptions(1, retainAsPublished=True, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        try:
            code = await connection.request(lambda: connection.client.subscribe(topic, options=options))
        except ValueError as error:
            raise BrokerError(f"{topic}: {error}") from None
        if code.is_failure:
            raise BrokerError(f"the broker refused the subscription to {topic}: {code}")
        await self._unsubscribe(current_topic=topic)

    async def read(self) -> list[BrokerRecord]:
        clock = self._params.reactor
        deadline = clock.seconds() + IDLE_S
        while True:
            records = await self._receive_buffer.read()
            self._unacknowledged.add(record.ack_handle for record in records if record.ack_handle)
            matching: list[BrokerRecord] = []
            skipped: list[BrokerRecord] = []
            for record in records:
                if any(self._matcher.iter_match(record.topic)):
                    matching.append(record)
                else:
                    skipped.append(record)

            if skipped:
                await self._skip(skipped)
            if matching or not skipped or clock.seconds() >= deadline:
                return matching

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        self._connection.check()
        for packet_id in self._unacknowledged.finish(record.ack_handle for record in records):
            self._connection.client.ack(packet_id, 1)

    async def close(self) -> None:
        await self._connection.close()

    async def _connect(self) -> None:
        session = Properties(PacketTypes.CONNECT)
        session.SessionExpiryInterval = SESSION_S
        session.ReceiveMaximum = 2 * self._config.batch_max
        await self._connection.open(session)

    async def _unsubscribe(self, current_topic: str = "") -> None:
        """Remove every subscription that this source may have made in the session, except ``current_topic``."""
        connection = self._connection
        if not connection.resumed:
            return

        params = self._params
        topics = [self._config.topic, *(topic for _, topic in params.former_bindings if topic)]
        if not params.multi_node:  # Stored by relay 0.2: the broker's session can have a shared subscription.
            topics += [f"$share/{params.shared_name}/{topic}" for topic in topics]
        for topic in topics:
            # Most no longer exist, so the result does not matter. An invalid one would end the connection.
            if topic != current_topic and not _MISPLACED_WILDCARD.search(topic):
                await connection.request(partial(connection.client.unsubscribe, topic))

    async def _skip(self, records: Sequence[BrokerRecord]) -> None:
        if not self._has_skipped:
            self._has_skipped = True
            log.warn(
                "mqtt source {name}: skipping messages from a former subscription, such as one to {topic!r}",
                name=self._config.name,
                topic=records[0].topic,
            )
        await self.done(records)


class FormerSession(Reader):
    """Reads the remaining messages from a session that only this node used.

    This is needed once, after a source has switched to the session that all nodes share.
    """

    def __init__(self, params: ConnectionParams, config: Source) -> None:
        super().__init__(attrs.evolve(params, multi_node=False), config)
        self._disconnect = Properties(PacketTypes.DISCONNECT)

    @property
    def existed(self) -> bool:
        """Whether the broker had such a session."""
        return self._connection.resumed

    def delete_on_close(self) -> None:
        """Make the broker delete the session when this connection closes."""
        self._disconnect.SessionExpiryInterval = 0

    async def open(self) -> None:
        await self._connect()
        await self._unsubscribe()

    async def close(self) -> None:
        await self._connection.close(self._disconnect)


@implementer(IWriter)
class Writer:
    """Publishes records with QoS 1. If the broker rejects a record by disconnecting, the writer reconnects."""

    blocked = ""

    def __init__(self, params: ConnectionParams, config: Route) -> None:
        self._params = params
        self._connection = _Connection(params, f"{params.own_name}-out")

    async def open(self) -> None:
        await self._connection.open(None)

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        connection = self._connection
        connection.check()
        # Each result is either the ID of a packet that awaits its acknowledgement, or a rejection.
        sent = [self._send(record) for record in records]
        packet_count = sum(isinstance(result, int) for result in sent)

        try:
            await connection.until(lambda: len(connection.reason_codes) >= packet_count)
        except BrokerError:
            if connection.reason not in REJECTIONS:
                raise
            rejection = RecordRejection(
                connection.error, connection.reason in PERMANENT_ERRORS, is_for_batch=True, maybe_stored=True
            )
            sent = [
                rejection if isinstance(result, int) and result not in connection.reason_codes else result
                for result in sent
            ]
            await connection.close()
            self._connection = _Connection(self._params, f"{self._params.own_name}-out")
            await self.open()
        return [
            _to_rejection(connection.reason_codes.pop(result)) if isinstance(result, int) else result for result in sent
        ]

    async def close(self) -> None:
        await self._connection.close()

    def _send(self, record: BrokerRecord) -> int | RecordRejection:
        """Publish a record and return its packet ID, or a rejection."""
        server_properties = self._connection.server_properties
        headers = dict(record.headers)
        properties = Properties(PacketTypes.PUBLISH)
        if CONTENT_TYPE in headers:
            properties.ContentType = headers.pop(CONTENT_TYPE)
        properties.UserProperty = list(headers.items())

        limit = getattr(server_properties, "MaximumPacketSize", PACKET_BYTES_MAX)
        try:
            size = len(record.topic.encode()) + len(properties.pack()) + len(record.value) + FRAMING_BYTES
        except ValueError, struct.error:
            return RecordRejection("a header is longer than 65,535 bytes", is_permanent=True)
        if size > limit:
            return RecordRejection(f"it is larger than the broker's limit of {limit} bytes", is_permanent=True)

        retain = record.retained and bool(getattr(server_properties, "RetainAvailable", True))
        try:
            return self._connection.client.publish(record.topic, record.value, 1, retain, properties).mid
        except ValueError as error:
            return RecordRejection(str(error), is_permanent=True)


def _to_rejection(code: Any) -> RecordRejection | None:
    return RecordRejection(str(code), code.value in PERMANENT_ERRORS) if code.is_failure else None


def _to_record(message: Any) -> BrokerRecord:
    headers = dict(getattr(message.properties, "UserProperty", ()))
    if hasattr(message.properties, "ContentType"):
        headers[CONTENT_TYPE] = message.properties.ContentType
    return BrokerRecord(
        message.topic,
        message.payload,
        headers=headers,
        id=headers.get(ID, ""),
        retained=message.retain,
        ack_handle=message.mid if message.qos else 0,
    )


def _read_refused_publish(first_byte: int, body: bytes) -> BrokerRecord:
    """Read a PUBLISH that paho has refused. The broker has framed it, so only its texts and properties can be wrong."""
    reader = codec.Reader(body)
    encoded_topic = reader.binary()
    packet_id = reader.read_integer(size=2) if first_byte & QOS_BITS else 0
    properties_reader = codec.Reader(body, reader.at)
    reader.read_bytes(reader.length())
    payload = reader.rest()
    try:
        topic = codec.text_of(encoded_topic)
        properties = properties_reader.properties("P")
    except MqttProtocolError as error:
        reason = f"its topic or its properties cannot be read: {error}"
        return UnreadableRecord(encoded_topic.decode(errors="replace"), payload, ack_handle=packet_id, reason=reason)

    headers = dict(properties.get(codec.USER_PROPERTY, ()))
    if codec.CONTENT_TYPE in properties:
        headers[CONTENT_TYPE] = properties[codec.CONTENT_TYPE]
    is_retained = bool(first_byte & RETAIN)
    return BrokerRecord(
        topic, payload, headers=headers, id=headers.get(ID, ""), retained=is_retained, ack_handle=packet_id
    )
