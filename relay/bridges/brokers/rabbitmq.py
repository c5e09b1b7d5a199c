"""The RabbitMQ (AMQP 0-9-1) bridge, built on pika's Twisted adapter, with one channel per connection."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import pika
from pika.adapters.twisted_connection import _TwistedConnectionAdapter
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


class _Connection(Protocol):
    """One AMQP connection with one channel at a time.

    The callback ``lost(why)`` is called when the connection or the channel closes. It is not called if the broker
    closes the channel in order to deny a request; that request raises ``_Denied`` instead.

    Attributes:
        blocked: The reason why the broker is blocking publishers, such as low memory, or "".
    """

    def __init__(self, site: ConnectionParams, lost: Callable[[str], None] = lambda reason: None) -> None:
        self.channel: Any = None
        self.error = ""
        self.blocked = ""
        self._params = site
        self._lost = lost
        self._waiting: Deferred[Any] | None = None
        broker = site.broker
        login = pika.PlainCredentials(broker.username or "guest", broker.password or "guest")
        parameters = pika.ConnectionParameters(
            virtual_host=broker.virtual_host,
            credentials=login,
            heartbeat=round(broker.timeout_s),
            client_properties={"connection_name": site.own_name},
            max_inbound_message_body_size=MESSAGE_BYTES_MAX,
        )
        self._connection = _TwistedConnectionAdapter(parameters, self.answered, self._ended, self._ended, site.reactor)
        self._connection.add_on_connection_blocked_callback(self._blocked)
        self._connection.add_on_connection_unblocked_callback(self._blocked)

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

    async def attempt(self, tolerated: int, request: Callable[..., object], *result: object, **more: object) -> bool:
        """Make a request like ``wait``, and return whether it succeeded.

        If the broker denies it with the error code ``tolerated``, reopen the channel and return False instead of
        raising.
        """
        try:
            await self.wait(request, *result, **more)
        except _Denied as denied:
            if denied.code != tolerated:
                raise
            await self.open_channel()
            return False
        return True

    async def wait(self, request: Callable[..., object], *result: object, **more: object) -> Any:
        """Call a pika method that takes a ``callback``, and return its result."""
        self.check()
        self._waiting = waiting = Deferred[Any]()
        request(*result, callback=self.answered, **more)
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

    def _blocked(self, connection: object, frame: Any) -> None:
        blocked = isinstance(frame.method, pika.spec.Connection.Blocked)
        self.blocked = _text(frame.method.reason or "resource alarm") if blocked else ""

    def _channel_closed(self, channel: object, reason: Any) -> None:
        denied = isinstance(reason, ChannelClosedByBroker) and reason.reply_code in DENIALS
        if denied and self._waiting is not None:
            self.answered(Failure(_Denied(reason.reply_code, _text(reason.reply_text))))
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

    def __init__(self, site: ConnectionParams, config: Source) -> None:
        self._name = site.shared_name
        self._former = site.former
        self._config = config
        self._unacknowledged = 0
        self._arrivals = ReceiveBuffer(site.reactor, config.batch_max)
        self._connection = _Connection(site, self._arrivals.lost)

    async def open(self) -> None:
        config, transport = self._config, self._connection
        await transport.open()
        if config.exchange:
            await self._bind()
        channel, queue = transport.channel, self._name if config.exchange else config.topic
        await transport.wait(channel.basic_qos, prefetch_count=2 * config.batch_max)
        channel.add_on_cancel_callback(lambda frame: self._arrivals.lost(f"the queue {queue} is gone"))
        await transport.wait(channel.basic_consume, queue, self._on_message)

    async def read(self) -> list[BrokerRecord]:
        records = await self._arrivals.read()
        self._unacknowledged = len(records)
        return records

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        self._connection.check()
        self._unacknowledged -= len(records)
        if self._unacknowledged:
            for each in records:
                self._connection.channel.basic_ack(each.ack_handle)
        else:
            self._connection.channel.basic_ack(max(each.ack_handle for each in records), multiple=True)

    async def close(self) -> None:
        self._connection.close()

    async def _bind(self) -> None:
        config, transport, queue = self._config, self._connection, self._name
        if not await transport.attempt(NOT_FOUND, transport.channel.queue_declare, queue, passive=True):
            arguments = QUEUE_ARGUMENTS[config.queue_type]
            await transport.wait(transport.channel.queue_declare, queue, durable=True, arguments=arguments)
        await transport.wait(transport.channel.queue_bind, queue, config.exchange, config.topic)
        for exchange, topic in self._former:
            if exchange and not await transport.attempt(
                ACCESS_REFUSED, transport.channel.queue_unbind, queue, exchange, topic
            ):
                log.warn(
                    "rabbitmq source {name}: the user may not unbind {topic} of {exchange}; remove that binding of "
                    "the queue {queue} if it still exists",
                    name=config.name,
                    topic=topic,
                    exchange=exchange,
                    queue=queue,
                )

    def _on_message(self, channel: object, method: Any, properties: Any, body: bytes) -> None:
        found = (properties.headers or {}).items()
        headers = {_text(name): _text(value) for name, value in found if isinstance(value, str | bytes | int)}
        if properties.content_type:
            headers[CONTENT_TYPE] = _text(properties.content_type)
        topic, id_ = _text(method.routing_key) or self._config.topic, _text(properties.message_id or "")
        self._arrivals.add(
            BrokerRecord(topic, body, headers.pop(KEY, ""), headers, id_, ack_handle=method.delivery_tag)
        )


def _text(value: str | bytes | int) -> str:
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

    def __init__(self, site: ConnectionParams, config: Route) -> None:
        self._config = config
        self._connection = _Connection(site)
        self._count = 0
        self._open: set[int] = set()
        """Delivery tags awaiting confirmation."""
        self._rejected: set[int] = set()
        self._returned: set[str] = set()
        """Routing keys of messages returned as unroutable."""

    @property
    def blocked(self) -> str:
        """The reason why the broker is blocking publishers, such as low memory, or ""."""
        return self._connection.blocked

    async def open(self) -> None:
        await self._connection.open()
        await self._enable_confirms()

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        transport = self._connection
        transport.check()
        self._rejected.clear()
        self._returned.clear()
        sent = [self._send(each) for each in records]
        try:
            if self._open:
                await transport.wait(lambda callback: None)
        except _Denied as denied:
            too_large = denied.code == PRECONDITION_FAILED and "message size" in str(denied)
            rejection = RecordRejection(str(denied), final=too_large, collective=True, maybe_stored=True)
            sent = [rejection if each in self._open else each for each in sent]
            await transport.open_channel()
            await self._enable_confirms()
        return [self._outcome(record, each) for record, each in zip(records, sent, strict=True)]

    async def close(self) -> None:
        self._connection.close()

    async def _enable_confirms(self) -> None:
        channel = self._connection.channel
        self._count = 0
        self._open.clear()
        channel.add_on_return_callback(lambda _, method, *rest: self._returned.add(method.routing_key))
        await self._connection.wait(channel.confirm_delivery, self._confirmed)

    def _send(self, record: BrokerRecord) -> int | RecordRejection:
        """Publish a record and return its delivery tag, or a rejection."""
        if len(record.topic.encode()) > SHORT_BYTES_MAX:
            return RecordRejection(f"a routing key has at most {SHORT_BYTES_MAX} bytes", final=True)
        config = self._config
        exchange = "" if record.topic == config.dead_topic else config.exchange
        headers = record.headers | ({KEY: record.key} if record.key else {})
        kind = headers.pop(CONTENT_TYPE, "").encode()[:SHORT_BYTES_MAX] or None
        properties = pika.BasicProperties(
            kind, headers=headers, delivery_mode=PERSISTENT, message_id=record.id.encode()[:SHORT_BYTES_MAX] or None
        )
        if sum(map(len, properties.encode())) + FRAME_OVERHEAD_BYTES > self._connection.frame_bytes_max:
            return RecordRejection(
                f"its headers exceed the broker's frame_max, {self._connection.frame_bytes_max}", True
            )
        needed = not exchange or (isinstance(config, Sink) and bool(config.queue))
        self._connection.channel.basic_publish(exchange, record.topic, record.value, properties, mandatory=needed)
        self._count += 1
        self._open.add(self._count)
        return self._count

    def _confirmed(self, frame: Any) -> None:
        last = frame.method.delivery_tag
        numbers = {each for each in self._open if each <= last} if frame.method.multiple else {last}
        self._open -= numbers
        if isinstance(frame.method, pika.spec.Basic.Nack):
            self._rejected |= numbers
        if not self._open:
            self._connection.answered(None)

    def _outcome(self, record: BrokerRecord, sent: int | RecordRejection) -> RecordRejection | None:
        if isinstance(sent, RecordRejection):
            return sent
        if record.topic in self._returned:
            return RecordRejection("no queue is bound for it; declare or bind one")
        return RecordRejection("its queue is full, or has failed") if sent in self._rejected else None


@implementer(IBus)
class Bus:
    """Carries packets between relay nodes through the direct exchange ``GROUP-bus``.

    GROUP is the broker's ``group`` setting. Each node's connection has an exclusive queue.
    """

    def __init__(self, site: ConnectionParams, number: int, on_packet: PacketHandler) -> None:
        self._name = site.shared_name
        self._number = number
        self._on_packet = on_packet
        self._connection = _Connection(site)

    async def open(self) -> None:
        transport = self._connection
        await transport.open()
        channel = transport.channel
        await transport.wait(channel.exchange_declare, self._name, "direct", durable=True)
        queue = f"{self._name}-{os.urandom(9).hex()}"
        await transport.wait(channel.queue_declare, queue, exclusive=True, arguments=BUS_QUEUE)
        for each in (self._number, ALL):
            await transport.wait(channel.queue_bind, queue, self._name, str(each))
        await transport.wait(channel.basic_consume, queue, lambda *message: self._on_packet(message[-1]), auto_ack=True)

    def publish(self, to: int, packet: bytes) -> None:
        if not self._connection.error and self._connection.channel.is_open:
            self._connection.channel.basic_publish(self._name, str(to), packet)

    def check(self) -> None:
        self._connection.check()

    async def close(self) -> None:
        self._connection.close()
