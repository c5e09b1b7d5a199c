"""The Kafka bridge, built on confluent-kafka (librdkafka).

The library's calls block, so each connection has its own thread.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from confluent_kafka import OFFSET_END, Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from twisted.internet.task import LoopingCall
from zope.interface import implementer

from relay.bridges.brokers.batches import OrderedAcks
from relay.bridges.brokers.endpoints import WorkerThread
from relay.bridges.brokers.interfaces import (
    ALL,
    IDLE_S,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IBus,
    IReader,
    IWriter,
    PacketHandler,
    RecordRejection,
)
from relay.bridges.brokers.reconnect import repeat
from relay.config.bridges import Route, Sink, Source
from relay.util.backoff import Backoff

POLL_S: Final = 0.2
"""Maximum time before a thread notices that its connection has been closed."""
SESSION_MS_MIN: Final = 6000
"""The shortest session timeout that brokers accept."""
BUS_RETENTION_MS: Final = 600_000
BATCH_BYTES: Final = 900_000
"""The maximum number of bytes to pass to librdkafka at once.

This is below the size at which librdkafka would split the records into two batches.
"""
RECORD_OVERHEAD_BYTES: Final = 40
PERMANENT_ERRORS: Final = frozenset((KafkaError.TOPIC_EXCEPTION, KafkaError._INVALID_ARG))
BATCH_ERRORS: Final = frozenset(
    (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.RECORD_LIST_TOO_LARGE, KafkaError.INVALID_RECORD)
)
"""Errors that the broker reports for a whole record batch.

If the batch contained only one record, that record is rejected permanently.
"""
TEMPORARY_ERRORS: Final = frozenset(
    (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError.TOPIC_AUTHORIZATION_FAILED)
)
"""Errors that affect a single topic, which is unknown or not permitted. The rejected records are retried later."""
REJECTIONS: Final = PERMANENT_ERRORS | BATCH_ERRORS | TEMPORARY_ERRORS
"""The errors that mean that a record was rejected. Any other error is treated as a connection failure."""
UNSENT: Final = RecordRejection("another record of its batch was rejected", is_for_batch=True)
CONNECTION_ERRORS: Final = frozenset(
    (KafkaError._ALL_BROKERS_DOWN, KafkaError._AUTHENTICATION, KafkaError._SSL, KafkaError._FATAL)
)
REBALANCE_ERRORS: Final = frozenset(
    (
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError._ASSIGNMENT_LOST,
        KafkaError.STALE_MEMBER_EPOCH,
    )
)


class _Client:
    """Base class for the reader, writer and bus. Methods ending in ``_in_thread`` run in the worker thread."""

    def __init__(self, params: ConnectionParams) -> None:
        self._params = params
        self._thread = WorkerThread(params.reactor, f"kafka {params.name}")
        self._error = ""
        self._cause = ""
        self._closed = threading.Event()

    def check(self) -> None:
        """Raise ``BrokerError`` if librdkafka has reported that the brokers are unreachable."""
        if self._error:
            raise BrokerError(self._error)

    def _settings(self, overrides: dict[str, Any]) -> dict[str, Any]:
        broker = self._params.broker
        tls = broker.tls
        protocol = "plaintext" if tls is None else "ssl"
        if broker.username:
            protocol = f"sasl_{protocol}"

        settings: dict[str, Any] = {
            "bootstrap.servers": ",".join(map(str, broker.servers)),
            "client.id": self._params.own_name,
            "log_level": 0,
            "security.protocol": protocol,
            "reconnect.backoff.max.ms": 1000,
            "socket.connection.setup.timeout.ms": round(broker.timeout_s * 1000),
            "socket.nagle.disable": True,
            "topic.metadata.propagation.max.ms": 0,
            "error_cb": self._failed_in_thread,
        }
        if broker.username:
            settings |= {"sasl.mechanism": "PLAIN", "sasl.username": broker.username, "sasl.password": broker.password}
        if tls is not None:
            files = {"ca": tls.ca, "certificate": tls.certificate, "key": tls.key}
            settings |= {f"ssl.{name}.location": file for name, file in files.items() if file}
        return settings | overrides | broker.options

    def _failed_in_thread(self, error: Any) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._cause = error.str()
        if error.code() in CONNECTION_ERRORS:
            self._error = self._error or self._cause or error.str()

    def _connect_in_thread(self, client: Any) -> None:
        """Block until a broker responds or the connection is closed."""
        backoff = Backoff(POLL_S, self._params.broker.timeout_s)
        while not self._closed.is_set():
            try:
                client.list_topics("__consumer_offsets", backoff.delay_s)
            except KafkaException:
                client.poll(0)
                self.check()
                backoff.increase()
            else:
                return

    async def _call[T](self, function: Callable[[], T]) -> T:
        try:
            return await self._thread.call(function)
        except KafkaException as error:
            raise BrokerError(error.args[0].str()) from None

    async def close(self) -> None:
        """Close the client and stop its thread."""
        self._closed.set()
        with suppress(KafkaException):
            await self._thread.call(self._close_in_thread, last=True)

    def _close_in_thread(self) -> None:
        raise NotImplementedError


def options_error(options: dict[str, str]) -> str:
    """Return librdkafka's error message for an invalid name or value in ``options``, or ""."""
    for name, value in options.items():
        try:
            Producer({"log_level": 0, name: value, "bootstrap.servers": ""})
        except KafkaException as error:
            if error.args[0].str().startswith(("No such", "Invalid value", "Configuration property")):
                return str(error.args[0].str())
    return ""


def _close_producer(producer: Any) -> None:
    """Discard a producer's pending messages and stop its threads.

    Without this, the producer would keep reconnecting until it is garbage-collected. Its messages could then arrive
    after those that the next connection sends.
    """
    producer.purge()
    producer.close()


def _poll_batch(consumer: Any, batch_max: int, wait_s: float = POLL_S) -> list[Any]:
    """Wait for the first message, and return it with any others that are already available.

    Calling ``consume`` by itself would wait for a full batch.
    """
    first = consumer.poll(wait_s)
    if first is None:
        return []
    messages = [first]
    if batch_max > 1:
        messages += consumer.consume(batch_max - 1, 0)
    for message in messages:
        if message.error() is not None:
            raise KafkaException(message.error())
    return messages


@implementer(IReader)
class Reader(_Client):
    """Reads as a member of the consumer group ``GROUP-SOURCE``.

    GROUP is the broker's ``group`` setting, and SOURCE is the name of the configured source.

    Kafka removes a consumer from its group if it stops polling. If relay takes a long time to process a batch, the
    reader therefore pauses its partitions and continues to poll. This also allows the group to rebalance.
    """

    def __init__(self, params: ConnectionParams, config: Source) -> None:
        super().__init__(params)
        self._config = config
        self._consumer: Any = None
        self._unacknowledged: OrderedAcks[tuple[str, int, int]] = OrderedAcks()
        self._read_at = 0.0
        self._keepalive: LoopingCall | None = None
        self._paused: set[tuple[str, int]] = set()
        self._received_while_paused: list[Any] = []
        """Messages that arrived while the reader was paused, from partitions that had only just been assigned to it."""

    async def open(self) -> None:
        await self._call(self._open_in_thread)
        self._keepalive = repeat(self._params.reactor, IDLE_S, self._keep_alive)

    async def read(self) -> list[BrokerRecord]:
        records = await self._call(self._read_in_thread)
        self._unacknowledged.add(record.ack_handle for record in records)
        self._read_at = self._params.reactor.seconds()
        return records

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        ready = self._unacknowledged.finish(record.ack_handle for record in records)
        next_offsets = {(topic, partition): offset + 1 for topic, partition, offset in ready}
        if next_offsets:
            await self._call(partial(self._commit_in_thread, next_offsets))

    async def close(self) -> None:
        if self._keepalive is not None and self._keepalive.running:
            self._keepalive.stop()
        await super().close()

    def _keep_alive(self) -> object:
        waited_s = self._params.reactor.seconds() - self._read_at
        if self._unacknowledged and waited_s >= IDLE_S:
            return self._thread.call(self._poll_paused_in_thread)
        return None

    def _open_in_thread(self) -> None:
        broker = self._params.broker
        overrides = {
            "group.id": self._params.shared_name,
            "enable.auto.commit": False,
            "enable.auto.offset.store": False,
            "auto.offset.reset": self._config.start,
            "queued.max.messages.kbytes": 16_384,
            "fetch.queue.backoff.ms": 10,
        }
        if broker.options.get("group.protocol", "").lower() != "consumer":  # with that protocol, the broker sets them
            session_ms = max(SESSION_MS_MIN, int(broker.timeout_s * 1000))
            overrides |= {"session.timeout.ms": session_ms, "heartbeat.interval.ms": 1000}

        settings = self._settings(overrides)
        self._consumer = Consumer(settings)
        self._connect_in_thread(self._consumer)
        callbacks = {"on_assign": self._pin_start_in_thread} if settings["auto.offset.reset"] == "latest" else {}
        self._consumer.subscribe([self._config.topic], **callbacks)

    def _pin_start_in_thread(self, consumer: Any, partitions: list[Any]) -> None:
        """For each partition that has no committed offset, commit the offset at which it currently ends.

        Without a committed offset, the start position "latest" would be applied again after a restart or a rebalance.
        The messages that arrived in the meantime would be skipped.
        """
        if not partitions:
            return
        timeout_s = self._params.broker.timeout_s
        uncommitted = [partition for partition in consumer.committed(partitions, timeout_s) if partition.offset < 0]
        for partition in uncommitted:
            offsets = consumer.get_watermark_offsets(partition, timeout_s)
            if offsets is None:
                raise BrokerError(f"no answer for {timeout_s:g} s")
            partition.offset = offsets[1]
        if uncommitted:
            consumer.commit(offsets=uncommitted, asynchronous=False)

    def _read_in_thread(self) -> list[BrokerRecord]:
        if self._paused:
            self._consumer.resume([TopicPartition(topic, partition) for topic, partition in self._paused])
            self._paused.clear()
        messages = self._received_while_paused or _poll_batch(self._consumer, self._config.batch_max)
        self._received_while_paused = []
        self.check()
        return [_to_record(message) for message in messages]

    def _poll_paused_in_thread(self) -> None:
        try:
            assigned = self._consumer.assignment()
            self._consumer.pause(assigned)
            self._paused.update((assignment.topic, assignment.partition) for assignment in assigned)
            self._received_while_paused += _poll_batch(self._consumer, batch_max=1, wait_s=0.0)
        except (KafkaException, BrokerError) as error:
            self._error = self._error or str(error)

    def _commit_in_thread(self, next_offsets: dict[tuple[str, int], int]) -> None:
        """Commit offsets for the partitions that are still assigned to this reader.

        If a partition has been reassigned, its new owner reads the records again. They have the same IDs, so they can
        be deduplicated.
        """
        assigned = {(assignment.topic, assignment.partition) for assignment in self._consumer.assignment()}
        offsets = [
            TopicPartition(topic, partition, offset)
            for (topic, partition), offset in next_offsets.items()
            if (topic, partition) in assigned
        ]
        if not offsets:
            return
        try:
            self._consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            if error.args[0].code() not in REBALANCE_ERRORS:
                raise

    def _close_in_thread(self) -> None:
        if self._consumer is not None:
            self._consumer.close()


def _to_record(message: Any) -> BrokerRecord:
    topic = message.topic()
    partition = message.partition()
    offset = message.offset()
    try:
        headers = {name: (value or b"").decode("utf-8", "replace") for name, value in message.headers() or ()}
    except UnicodeDecodeError, SystemError:  # a header name is not UTF-8, and the library then returns none
        headers = {}
    key = (message.key() or b"").decode("utf-8", "backslashreplace")
    _, timestamp_ms = message.timestamp()  # Offsets are used again if the topic is recreated, or its log is cut back.
    return BrokerRecord(
        topic,
        message.value() or b"",
        key,
        headers,
        id=f"{topic}/{partition}/{offset}/{timestamp_ms}",
        ack_handle=(topic, partition, offset),
    )


@implementer(IWriter)
class Writer(_Client):
    """An idempotent producer with ``acks=all``. It partitions keys in the same way as the Java client.

    At most one batch of records is in flight for each partition. If that batch is rejected, no later record can have
    been stored ahead of it.
    """

    blocked = ""

    def __init__(self, params: ConnectionParams, config: Route) -> None:
        super().__init__(params)
        self._is_transactional = isinstance(config, Sink) and config.transactions
        self._producer: Any = None

    async def open(self) -> None:
        await self._call(self._open_in_thread)

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        return await self._call(partial(self._write_in_thread, records))

    def _open_in_thread(self) -> None:
        overrides: dict[str, Any] = {
            "acks": "all",
            "enable.idempotence": True,
            "partitioner": "murmur2_random",
            "linger.ms": 500,  # flushing ends the wait; until then, the records must stay in one batch
        }
        if self._is_transactional:
            overrides["transactional.id"] = self._params.own_name
        self._producer = Producer(self._settings(overrides))
        self._connect_in_thread(self._producer)
        if self._is_transactional:
            self._producer.init_transactions(self._params.broker.timeout_s)

    def _write_in_thread(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        producer = self._producer
        timeout_s = self._params.broker.timeout_s
        producer.poll(0)
        self.check()
        if not (records and self._is_transactional):
            return self._produce_in_thread(records)

        producer.begin_transaction()
        rejections = self._produce_in_thread(records)
        if not any(rejections):
            producer.commit_transaction(timeout_s)
            return rejections

        producer.abort_transaction(timeout_s)
        if any(rejection is not None and rejection.is_permanent for rejection in rejections):
            # librdkafka skips the sequence numbers of a batch that the broker has rejected, which would fail the
            # next transaction. A new producer starts a new sequence.
            self._producer = None
            _close_producer(producer)
            self._open_in_thread()
        return [rejection or UNSENT for rejection in rejections]

    def _produce_in_thread(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        results: list[RecordRejection | None] = []
        for part in _split_by_size(records):
            results += self._produce_part_in_thread(part)
            if any(
                rejection is not None and (rejection.is_for_batch or self._is_transactional) for rejection in results
            ):
                break
        return results + [UNSENT] * (len(records) - len(results))

    def _produce_part_in_thread(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        errors_by_index: dict[int, Any] = {}

        def on_delivery(index: int, error: Any, message: object) -> None:
            if error is not None:
                errors_by_index[index] = error

        for index, record in enumerate(records):
            # The library would cut a string off at its first NUL character.
            headers = {name: value.encode() for name, value in record.headers.items()}
            try:
                self._producer.produce(
                    record.topic,
                    record.value,
                    record.key or None,
                    headers=headers,
                    on_delivery=partial(on_delivery, index),
                )
            except KafkaException as error:
                errors_by_index[index] = error.args[0]

        while self._producer.flush(POLL_S):
            self.check()
            if self._closed.is_set():
                raise BrokerError("closed")

        unexplained = [failure for failure in errors_by_index.values() if failure.code() not in REJECTIONS]
        # After a rejection, librdkafka fails the rest of a transaction with errors of its own.
        if unexplained and not (self._is_transactional and len(unexplained) < len(errors_by_index)):
            raise KafkaException(unexplained[0])
        return [
            _to_rejection(errors_by_index[index]) if index in errors_by_index else None for index in range(len(records))
        ]

    def _close_in_thread(self) -> None:
        if self._producer is not None:
            _close_producer(self._producer)


def _split_by_size(records: Sequence[BrokerRecord]) -> Iterator[Sequence[BrokerRecord]]:
    """Split records into consecutive groups of at most ``BATCH_BYTES``. A larger record gets a group of its own."""
    start = total = 0
    for index, record in enumerate(records):
        text = "".join([record.key, *record.headers, *record.headers.values()])
        size = len(record.value) + len(text.encode()) + 4 * len(record.headers) + RECORD_OVERHEAD_BYTES
        if total and total + size > BATCH_BYTES:
            yield records[start:index]
            start = index
            total = 0
        total += size
    if total:
        yield records[start:]


def _to_rejection(error: Any) -> RecordRejection:
    code = error.code()
    if code not in REJECTIONS:
        return UNSENT
    return RecordRejection(error.str(), is_permanent=code not in TEMPORARY_ERRORS, is_for_batch=code in BATCH_ERRORS)


@implementer(IBus)
class Bus(_Client):
    """Carries messages between nodes on the single-partition topic ``GROUP-bus``.

    GROUP is the broker's ``group`` setting. Every node reads the whole topic.
    The key of a record names its recipient.
    """

    def __init__(self, params: ConnectionParams, number: int, on_packet: PacketHandler) -> None:
        super().__init__(params)
        self._keys = (b"%d" % number, b"%d" % ALL)
        self._on_packet = on_packet
        self._producer: Any = None
        self._consumer: Any = None

    async def open(self) -> None:
        await self._call(self._open_in_thread)
        self._listen()

    def publish(self, to: int, packet: bytes) -> None:
        try:
            self._producer.produce(self._params.shared_name, packet, b"%d" % to, 0)
        except KafkaException as error:
            self._error = self._error or error.args[0].str()
        except BufferError as error:
            self._error = self._error or str(error)

    def _listen(self) -> None:
        def received(packets: list[bytes]) -> None:
            if not self._closed.is_set():
                self._listen()
                for packet in packets:
                    self._on_packet(packet)

        def failed(failure: Any) -> None:
            self._error = self._error or failure.getErrorMessage()

        self._thread.call(self._receive_in_thread).addCallbacks(received, failed)

    def _open_in_thread(self) -> None:
        topic = self._params.shared_name
        timeout_s = self._params.broker.timeout_s
        # BusTransport retransmits lost packets, so one replica is enough.
        self._producer = Producer(self._settings({"acks": 1, "linger.ms": 0}))
        self._connect_in_thread(self._producer)

        if topic not in self._producer.list_topics(timeout=timeout_s).topics:
            topic_config = {"retention.ms": str(BUS_RETENTION_MS), "segment.ms": str(BUS_RETENTION_MS)}
            try:
                with AdminClient(self._settings({})) as admin:
                    new_topic = NewTopic(topic, 1, config=topic_config)
                    admin.create_topics([new_topic], request_timeout=timeout_s)[topic].result()
            except KafkaException as error:
                if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                    raise

        overrides = {
            "group.id": topic,
            "enable.auto.commit": False,
            "fetch.wait.max.ms": 100,
            "fetch.error.backoff.ms": 50,
            "fetch.queue.backoff.ms": 10,
        }
        self._consumer = Consumer(self._settings(overrides))
        self._consumer.assign([TopicPartition(topic, 0, OFFSET_END)])

    def _receive_in_thread(self) -> list[bytes]:
        self._producer.poll(0)
        return [message.value() or b"" for message in _poll_batch(self._consumer, 1000) if message.key() in self._keys]

    def _close_in_thread(self) -> None:
        if self._producer is not None:
            self._producer.flush(IDLE_S)  # deliver the BYE packet
            _close_producer(self._producer)
        if self._consumer is not None:
            self._consumer.close()
