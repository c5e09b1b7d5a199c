"""The RabbitMQ (AMQP 0-9-1) bridge, built on pika's Twisted adapter, with one channel per connection."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import pika
from pika.adapters.twisted_connection import _TwistedConnectionAdapter
from pika.channel import Channel
from pika.exceptions import AMQPError, ChannelClosedByBroker
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.bridges.brokers.endpoints import connect
from relay.bridges.brokers.interfaces import (
    ALL,
    CONTENT_TYPE,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IBus,
    IReader,
    IWriter,
    PacketHandler,
    RecordRejection,
    UnreadableRecord,
)
from relay.bridges.brokers.reconnect import ReceiveBuffer, log
from relay.config.bridges import Route, Sink, Source

KEY: Final = "relay-key"
"""The header that carries a record's key. The AMQP routing key is used for the record's topic."""
SHORT_BYTES_MAX: Final = 255
"""Maximum length of a routing key or message ID."""
MESSAGE_BYTES_MAX: Final = 512 << 20
"""The largest message that RabbitMQ can be configured to allow.

pika's size limit is set to this value, because pika closes the connection if a message exceeds the limit. The broker
would redeliver that message after every reconnect, so no later message could be read.
"""
PERSISTENT: Final = 2
FRAME_OVERHEAD_BYTES: Final = 20
"""The number of bytes that a content header frame needs in addition to the message's properties."""
ACCESS_REFUSED: Final = 403
NOT_FOUND: Final = 404
PRECONDITION_FAILED: Final = 406
DENIALS: Final = (ACCESS_REFUSED, NOT_FOUND, PRECONDITION_FAILED)
QUEUE_ARGUMENTS: Final[dict[str, dict[str, object]]] = {
    "default": {},
    "classic": {"x-queue-type": "classic"},
    # Each restart of a node counts as a delivery, and by default RabbitMQ 4 discards a message after 20.
    "quorum": {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000},
}
BUS_QUEUE: Final = {"x-max-length-bytes": 64 << 20}
"""The arguments of the queue in which a node receives packets from other nodes (see ``Bus``).

They limit the queue's size, so that a stalled node cannot fill the broker.

``BusTransport`` retransmits any packets that the broker drops.
"""


class _Denied(BrokerError):
    """The broker has denied a request by closing the channel. The connection is still usable."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class _UndecodableProperties(pika.BasicProperties):  # type: ignore[misc]  # pika has no types
    """The properties of a message whose headers nest too deeply for pika."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


class _Channel(Channel):  # type: ignore[misc]  # as above
    """Delivers a message with undecodable headers, which pika would have the broker discard."""

    def _on_deliver(self, method_frame: Any, header_frame: Any, body: bytes) -> None:
        if header_frame.decode_error is not None:
            header_frame.properties = _UndecodableProperties(header_frame.decode_error)
            header_frame.decode_error = None
        super()._on_deliver(method_frame, header_frame, body)


class _Adapter(_TwistedConnectionAdapter):  # type: ignore[misc]  # as above
    """A connection whose channels are ``_Channel``."""

    def _create_channel(self, channel_number: int, on_open_callback: Any) -> _Channel:
        return _Channel(self, channel_number, on_open_callback)


class _Connection(Protocol):
    """One AMQP connection with one channel at a time.

    The callback ``lost(why)`` is called when the connection or the channel closes. It is not called if the broker
    closes the channel in order to deny a request; that request raises ``_Denied`` instead.

    Attributes:
        blocked: The reason why the broker is blocking publishers, such as low memory, or "".
    """

    def __init__(self, params: ConnectionParams, lost: Callable[[str], None] = lambda reason: None) -> None:
        self.channel: Any = None
        self.error = ""
        self.blocked = ""
        self._params = params
        self._lost = lost
        self._waiting: Deferred[Any] | None = None
        broker = params.broker
        login = pika.PlainCredentials(broker.username or "guest", broker.password or "guest")
        parameters = pika.ConnectionParameters(
            virtual_host=broker.virtual_host,
            credentials=login,
            heartbeat=round(broker.timeout_s),
            client_properties={"connection_name": params.own_name},
            max_inbound_message_body_size=MESSAGE_BYTES_MAX,
        )
        self._connection = _Adapter(parameters, self.answered, self._ended, self._ended, params.reactor)
        self._connection.add_on_connection_blocked_callback(self._on_blocked_changed)
        self._connection.add_on_connection_unblocked_callback(self._on_blocked_changed)

    @property
    def frame_bytes_max(self) -> int:
        """The frame size limit that was negotiated with the broker."""
        return int(self._connection.params.frame_max)

    async def open(self) -> None:
        await connect(self._params, self)
        await self.wait(lambda callback: None)
        await self.open_channel()

    async def open_channel(self) -> None:
        """Open the channel, or replace it after ``_Denied``."""
        self.channel = await self.wait(
            lambda callback: self._connection.channel(None, callback).add_on_close_callback(self._channel_closed)
        )

    async def attempt(self, tolerated: int, request: Callable[..., object], *args: object, **kwargs: object) -> bool:
        """Make a request like ``wait``, and return whether it succeeded.

        If the broker denies it with the error code ``tolerated``, reopen the channel and return False instead of
        raising.
        """
        try:
            await self.wait(request, *args, **kwargs)
        except _Denied as denied:
            if denied.code != tolerated:
                raise
            await self.open_channel()
            return False
        return True

    async def wait(self, request: Callable[..., object], *args: object, **kwargs: object) -> Any:
        """Call a pika method that takes a ``callback``, and return its result."""
        self.check()
        self._waiting = waiting = Deferred[Any]()
        request(*args, callback=self.answered, **kwargs)
        return await waiting

    def answered(self, answer: object) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            waiting.callback(answer)

    def check(self) -> None:
        if self.error:
            raise BrokerError(self.error)

    def close(self) -> None:
        self._ended(None, "closed")
        if self.transport is not None:
            with suppress(AMQPError):  # it is closed already
                self._connection.close()
            self._params.reactor.callLater(0.1, self._abort)

    def _abort(self) -> None:
        """Abort the connection if it is still open, in case the server has stopped reading.

        The check is needed because Twisted cannot abort a closed TLS transport.
        """
        transport: Any = self.transport
        if transport is not None:
            transport.abortConnection()

    def _on_blocked_changed(self, connection: object, frame: Any) -> None:
        blocked = isinstance(frame.method, pika.spec.Connection.Blocked)
        self.blocked = _to_text(frame.method.reason or "resource alarm") if blocked else ""

    def _channel_closed(self, channel: object, reason: Any) -> None:
        denied = isinstance(reason, ChannelClosedByBroker) and reason.reply_code in DENIALS
        if denied and self._waiting is not None:
            self.answered(Failure(_Denied(reason.reply_code, _to_text(reason.reply_text))))
        else:
            self._ended(channel, reason)

    def _ended(self, connection: object, reason: object) -> None:
        if not self.error:
            text = str(getattr(reason, "reply_text", "") or reason) or repr(reason)
            self.error = text.partition(" (host=")[0]  # pika reports its default host, not the one in use
            self.blocked = ""
            self._lost(self.error)
            self.answered(Failure(BrokerError(self.error)))

    # --- IProtocol

    def connectionMade(self) -> None:
        transport: Any = self.transport
        transport.setTcpNoDelay(True)
        self._connection.connection_made(transport)

    def dataReceived(self, data: bytes) -> None:
        self._connection.data_received(data)

    def connectionLost(self, reason: Failure | None = None) -> None:
        self.transport = None
        self._connection.connection_lost(reason)
        self._ended(None, "connection lost")


@implementer(IReader)
class Reader:
    """Consumes a RabbitMQ queue.

    If the source has an ``exchange``, the reader consumes the durable queue ``GROUP-SOURCE``. It creates that queue if
    necessary, and binds it to the exchange. GROUP is the broker's ``group`` setting, and SOURCE is the source's name.

    If the source has no ``exchange``, its ``topic`` is the name of the queue.
    """

    def __init__(self, params: ConnectionParams, config: Source) -> None:
        self._name = params.shared_name
        self._former = params.former_bindings
        self._config = config
        self._unacknowledged = 0
        self._receive_buffer = ReceiveBuffer(params.reactor, config.batch_max)
        self._connection = _Connection(params, self._receive_buffer.lost)

    async def open(self) -> None:
        config = self._config
        connection = self._connection
        await connection.open()
        if config.exchange:
            await self._bind()

        channel = connection.channel
        queue = self._name if config.exchange else config.topic
        await connection.wait(channel.basic_qos, prefetch_count=2 * config.batch_max)
        channel.add_on_cancel_callback(lambda frame: self._receive_buffer.lost(f"the queue {queue} is gone"))
        await connection.wait(channel.basic_consume, queue, self._on_message)

    async def read(self) -> list[BrokerRecord]:
        records = await self._receive_buffer.read()
        self._unacknowledged = len(records)
        return records

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        self._connection.check()
        self._unacknowledged -= len(records)
        if self._unacknowledged:
            for record in records:
                self._connection.channel.basic_ack(record.ack_handle)
        else:
            self._connection.channel.basic_ack(max(record.ack_handle for record in records), multiple=True)

    async def close(self) -> None:
        self._connection.close()

    async def _bind(self) -> None:
        config = self._config
        connection = self._connection
        queue = self._name
        if not await connection.attempt(NOT_FOUND, connection.channel.queue_declare, queue, passive=True):
            arguments = QUEUE_ARGUMENTS[config.queue_type]
            await connection.wait(connection.channel.queue_declare, queue, durable=True, arguments=arguments)
        await connection.wait(connection.channel.queue_bind, queue, config.exchange, config.topic)

        for exchange, topic in self._former:
            if not exchange:
                continue
            if not await connection.attempt(ACCESS_REFUSED, connection.channel.queue_unbind, queue, exchange, topic):
                log.warn(
                    "rabbitmq source {name}: the user may not unbind {topic} of {exchange}; remove that binding of "
                    "the queue {queue} if it still exists",
                    name=config.name,
                    topic=topic,
                    exchange=exchange,
                    queue=queue,
                )

    def _on_message(self, channel: object, method: Any, properties: Any, body: bytes) -> None:
        topic = _to_text(method.routing_key) or self._config.topic
        if isinstance(properties, _UndecodableProperties):
            reason = f"its headers cannot be read: {properties.error}"
            self._receive_buffer.add(UnreadableRecord(topic, body, ack_handle=method.delivery_tag, reason=reason))
            return

        raw_headers = (properties.headers or {}).items()
        headers = {
            _to_text(name): _to_text(value) for name, value in raw_headers if isinstance(value, str | bytes | int)
        }
        if properties.content_type:
            headers[CONTENT_TYPE] = _to_text(properties.content_type)
        id_ = _to_text(properties.message_id or "")
        self._receive_buffer.add(
            BrokerRecord(topic, body, headers.pop(KEY, ""), headers, id_, ack_handle=method.delivery_tag)
        )


def _to_text(value: str | bytes | int) -> str:
    """Convert a value to text. pika returns bytes for values that are not valid UTF-8."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


@implementer(IWriter)
class Writer:
    """Publishes persistent messages, using publisher confirms.

    A message is marked as mandatory if it is addressed directly to a RabbitMQ queue, or if it comes from one of relay's
    queues. The broker returns a mandatory message that it cannot route, instead of discarding it.

    The broker denies a message by closing the channel. It is then unknown whether the other unconfirmed messages were
    stored.
    """

    def __init__(self, params: ConnectionParams, config: Route) -> None:
        self._config = config
        self._connection = _Connection(params)
        self._last_tag = 0
        self._unconfirmed_tags: set[int] = set()
        """Delivery tags awaiting confirmation."""
        self._rejected_tags: set[int] = set()
        self._unroutable_topics: set[str] = set()
        """Routing keys of messages returned as unroutable."""

    @property
    def blocked(self) -> str:
        """The reason why the broker is blocking publishers, such as low memory, or ""."""
        return self._connection.blocked

    async def open(self) -> None:
        await self._connection.open()
        await self._enable_confirms()

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        connection = self._connection
        connection.check()
        self._rejected_tags.clear()
        self._unroutable_topics.clear()

        sent = [self._send(record) for record in records]
        try:
            if self._unconfirmed_tags:
                await connection.wait(lambda callback: None)
        except _Denied as denied:
            too_large = denied.code == PRECONDITION_FAILED and "message size" in str(denied)
            rejection = RecordRejection(str(denied), is_permanent=too_large, is_for_batch=True, maybe_stored=True)
            sent = [rejection if result in self._unconfirmed_tags else result for result in sent]
            await connection.open_channel()
            await self._enable_confirms()
        return [self._outcome(record, result) for record, result in zip(records, sent, strict=True)]

    async def close(self) -> None:
        self._connection.close()

    async def _enable_confirms(self) -> None:
        channel = self._connection.channel
        self._last_tag = 0
        self._unconfirmed_tags.clear()
        channel.add_on_return_callback(lambda _, method, *rest: self._unroutable_topics.add(method.routing_key))
        await self._connection.wait(channel.confirm_delivery, self._confirmed)

    def _send(self, record: BrokerRecord) -> int | RecordRejection:
        """Publish a record and return its delivery tag, or a rejection."""
        if len(record.topic.encode()) > SHORT_BYTES_MAX:
            return RecordRejection(f"a routing key has at most {SHORT_BYTES_MAX} bytes", is_permanent=True)

        config = self._config
        exchange = "" if record.topic == config.dead_topic else config.exchange
        headers = dict(record.headers)
        if record.key:
            headers[KEY] = record.key
        content_type = headers.pop(CONTENT_TYPE, "").encode()[:SHORT_BYTES_MAX] or None
        properties = pika.BasicProperties(
            content_type,
            headers=headers,
            delivery_mode=PERSISTENT,
            message_id=record.id.encode()[:SHORT_BYTES_MAX] or None,
        )
        if sum(map(len, properties.encode())) + FRAME_OVERHEAD_BYTES > self._connection.frame_bytes_max:
            return RecordRejection(
                f"its headers exceed the broker's frame_max, {self._connection.frame_bytes_max}", is_permanent=True
            )

        is_mandatory = not exchange or (isinstance(config, Sink) and bool(config.queue))
        self._connection.channel.basic_publish(exchange, record.topic, record.value, properties, mandatory=is_mandatory)
        self._last_tag += 1
        self._unconfirmed_tags.add(self._last_tag)
        return self._last_tag

    def _confirmed(self, frame: Any) -> None:
        last_tag = frame.method.delivery_tag
        tags = {tag for tag in self._unconfirmed_tags if tag <= last_tag} if frame.method.multiple else {last_tag}
        self._unconfirmed_tags -= tags
        if isinstance(frame.method, pika.spec.Basic.Nack):
            self._rejected_tags |= tags
        if not self._unconfirmed_tags:
            self._connection.answered(None)

    def _outcome(self, record: BrokerRecord, sent: int | RecordRejection) -> RecordRejection | None:
        if isinstance(sent, RecordRejection):
            return sent
        if record.topic in self._unroutable_topics:
            return RecordRejection("no queue is bound for it; declare or bind one")
        return RecordRejection("its queue is full, or has failed") if sent in self._rejected_tags else None


@implementer(IBus)
class Bus:
    """Carries packets between relay nodes through the direct exchange ``GROUP-bus``.

    GROUP is the broker's ``group`` setting. Each node's connection has an exclusive queue.
    """

    def __init__(self, params: ConnectionParams, number: int, on_packet: PacketHandler) -> None:
        self._name = params.shared_name
        self._number = number
        self._on_packet = on_packet
        self._connection = _Connection(params)

    async def open(self) -> None:
        connection = self._connection
        await connection.open()
        channel = connection.channel
        await connection.wait(channel.exchange_declare, self._name, "direct", durable=True)
        queue = f"{self._name}-{os.urandom(9).hex()}"
        await connection.wait(channel.queue_declare, queue, exclusive=True, arguments=BUS_QUEUE)
        for address in (self._number, ALL):
            await connection.wait(channel.queue_bind, queue, self._name, str(address))
        await connection.wait(
            channel.basic_consume, queue, lambda *message: self._on_packet(message[-1]), auto_ack=True
        )

    def publish(self, to: int, packet: bytes) -> None:
        if not self._connection.error and self._connection.channel.is_open:
            self._connection.channel.basic_publish(self._name, str(to), packet)

    def check(self) -> None:
        self._connection.check()

    async def close(self) -> None:
        self._connection.close()
