"""The Kafka bridge, built on confluent-kafka (librdkafka).

The library's calls block, so each connection has its own thread.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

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

T = TypeVar("T")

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
UNSENT: Final = RecordRejection("another record of its batch was rejected", collective=True)
LOST: Final = frozenset((KafkaError._ALL_BROKERS_DOWN, KafkaError._AUTHENTICATION, KafkaError._SSL, KafkaError._FATAL))
REBALANCED: Final = frozenset(
    (
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError._ASSIGNMENT_LOST,
        KafkaError.STALE_MEMBER_EPOCH,
    )
)


class _Client:
    """Base class for the reader, writer and bus. Methods ending in ``_there`` run in the worker thread."""

    def __init__(self, site: ConnectionParams) -> None:
        self._params = site
        self._thread = WorkerThread(site.reactor, f"kafka {site.name}")
        self._error = ""
        self._cause = ""
        self._closed = threading.Event()

    def check(self) -> None:
        """Raise ``BrokerError`` if librdkafka has reported that the brokers are unreachable."""
        if self._error:
            raise BrokerError(self._error)

    def _settings(self, own: dict[str, Any]) -> dict[str, Any]:
        broker, tls = self._params.broker, self._params.broker.tls
        protocol = ("sasl_" if broker.username else "") + ("plaintext" if tls is None else "ssl")
        found: dict[str, Any] = {
            "bootstrap.servers": ",".join(broker.servers),
            "client.id": self._params.own_name,
            "log_level": 0,
            "security.protocol": protocol,
            "reconnect.backoff.max.ms": 1000,
            "socket.nagle.disable": True,
            "topic.metadata.propagation.max.ms": 0,
            "error_cb": self._failed_in_thread,
        }
        if broker.username:
            found |= {"sasl.mechanism": "PLAIN", "sasl.username": broker.username, "sasl.password": broker.password}
        if tls is not None:
            files = {"ca": tls.ca, "certificate": tls.certificate, "key": tls.key}
            found |= {f"ssl.{name}.location": file for name, file in files.items() if file}
        return found | own | broker.options

    def _failed_in_thread(self, error: Any) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._cause = error.str()
        if error.code() in LOST:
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

    async def _call(self, function: Callable[[], T]) -> T:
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


def _end(producer: Any) -> None:
    """Discard a producer's pending messages and stop its threads.

    Without this, the producer would keep reconnecting until it is garbage-collected. Its messages could then arrive
    after those that the next connection sends.
    """
    producer.purge()
    producer.close()


def _batch(consumer: Any, batch_max: int, wait_s: float = POLL_S) -> list[Any]:
    """Wait for the first message, and return it with any others that are already available.

    Calling ``consume`` by itself would wait for a full batch.
    """
    first = consumer.poll(wait_s)
    if first is None:
        return []
    messages = [first, *(consumer.consume(batch_max - 1, 0) if batch_max > 1 else ())]
    for each in messages:
        if each.error() is not None:
            raise KafkaException(each.error())
    return messages


@implementer(IReader)
class Reader(_Client):
    """Reads as a member of the consumer group ``GROUP-SOURCE``.

    GROUP is the broker's ``group`` setting, and SOURCE is the name of the configured source.

    Kafka removes a consumer from its group if it stops polling. If relay takes a long time to process a batch, the
    reader therefore pauses its partitions and continues to poll. This also allows the group to rebalance.
    """

    def __init__(self, site: ConnectionParams, config: Source) -> None:
        super().__init__(site)
        self._config = config
        self._consumer: Any = None
        self._unacknowledged: OrderedAcks[tuple[str, int, int]] = OrderedAcks()
        self._read_at = 0.0
        self._keepalive: LoopingCall | None = None
        self._paused: set[tuple[str, int]] = set()
        self._early: list[Any] = []
        """Messages that arrived while the reader was paused, from partitions that had only just been assigned to it."""

    async def open(self) -> None:
        await self._call(self._open_in_thread)
        self._keepalive = repeat(self._params.reactor, IDLE_S, self._keep_alive)

    async def read(self) -> list[BrokerRecord]:
        records = await self._call(self._read_in_thread)
        self._unacknowledged.add(each.ack_handle for each in records)
        self._read_at = self._params.reactor.seconds()
        return records

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        ready = self._unacknowledged.finish(each.ack_handle for each in records)
        if ends := {(topic, partition): offset + 1 for topic, partition, offset in ready}:
            await self._call(partial(self._commit_in_thread, ends))

    async def close(self) -> None:
        if self._keepalive is not None and self._keepalive.running:
            self._keepalive.stop()
        await super().close()

    def _keep_alive(self) -> object:
        waited_s = self._params.reactor.seconds() - self._read_at
        return self._thread.call(self._poll_paused_in_thread) if self._unacknowledged and waited_s >= IDLE_S else None

    def _open_in_thread(self) -> None:
        broker = self._params.broker
        own = {
            "group.id": self._params.shared_name,
            "enable.auto.commit": False,
            "enable.auto.offset.store": False,
            "auto.offset.reset": self._config.start,
            "queued.max.messages.kbytes": 16_384,
            "fetch.queue.backoff.ms": 10,
        }
        if broker.options.get("group.protocol", "").lower() != "consumer":  # with that protocol, the broker sets them
            session_ms = max(SESSION_MS_MIN, int(broker.timeout_s * 1000))
            own |= {"session.timeout.ms": session_ms, "heartbeat.interval.ms": 1000}
        settings = self._settings(own)
        self._consumer = Consumer(settings)
        self._connect_in_thread(self._consumer)
        callbacks = {"on_assign": self._pin_start_in_thread} if settings["auto.offset.reset"] == "latest" else {}
        self._consumer.subscribe([self._config.topic], **callbacks)

    def _pin_start_in_thread(self, consumer: Any, partitions: list[Any]) -> None:
        """For each partition that has no committed offset, commit the offset at which it currently ends.

        Without a committed offset, the start position "latest" would be applied again after a restart or a rebalance.
        The messages that arrived in the meantime would be skipped.
        """
        timeout_s = self._params.broker.timeout_s
        fresh = [each for each in consumer.committed(partitions, timeout_s) if each.offset < 0] if partitions else []
        for each in fresh:
            offsets = consumer.get_watermark_offsets(each, timeout_s)
            if offsets is None:
                raise BrokerError(f"no answer for {timeout_s:g} s")
            each.offset = offsets[1]
        if fresh:
            consumer.commit(offsets=fresh, asynchronous=False)

    def _read_in_thread(self) -> list[BrokerRecord]:
        if self._paused:
            self._consumer.resume([TopicPartition(*each) for each in self._paused])
            self._paused.clear()
        messages, self._early = self._early or _batch(self._consumer, self._config.batch_max), []
        self.check()
        return [_record(each) for each in messages]

    def _poll_paused_in_thread(self) -> None:
        try:
            assigned = self._consumer.assignment()
            self._consumer.pause(assigned)
            self._paused.update((each.topic, each.partition) for each in assigned)
            self._early += _batch(self._consumer, 1, 0.0)
        except (KafkaException, BrokerError) as error:
            self._error = self._error or str(error)

    def _commit_in_thread(self, ends: dict[tuple[str, int], int]) -> None:
        """Commit offsets for the partitions that are still assigned to this reader.

        If a partition has been reassigned, its new owner reads the records again. They have the same IDs, so they can
        be deduplicated.
        """
        assigned = {(each.topic, each.partition) for each in self._consumer.assignment()}
        try:
            if offsets := [
                TopicPartition(*topic_partition, end)
                for topic_partition, end in ends.items()
                if topic_partition in assigned
            ]:
                self._consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            if error.args[0].code() not in REBALANCED:
                raise

    def _close_in_thread(self) -> None:
        if self._consumer is not None:
            self._consumer.close()


def _record(message: Any) -> BrokerRecord:
    topic, partition, offset = ack_handle = message.topic(), message.partition(), message.offset()
    try:
        headers = {name: (value or b"").decode("utf-8", "replace") for name, value in message.headers() or ()}
    except (UnicodeDecodeError, SystemError):  # a header name is not UTF-8, and the library then returns none
        headers = {}
    key = (message.key() or b"").decode("utf-8", "backslashreplace")
    return BrokerRecord(
        topic, message.value() or b"", key, headers, f"{topic}/{partition}/{offset}", ack_handle=ack_handle
    )


@implementer(IWriter)
class Writer(_Client):
    """An idempotent producer with ``acks=all``. It partitions keys in the same way as the Java client.

    At most one batch of records is in flight for each partition. If that batch is rejected, no later record can have
    been stored ahead of it.
    """

    blocked = ""

    def __init__(self, site: ConnectionParams, config: Route) -> None:
        super().__init__(site)
        self._transactions = isinstance(config, Sink) and config.transactions
        self._producer: Any = None

    async def open(self) -> None:
        await self._call(self._open_in_thread)

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        return await self._call(partial(self._write_in_thread, records))

    def _open_in_thread(self) -> None:
        own: dict[str, Any] = {
            "acks": "all",
            "enable.idempotence": True,
            "partitioner": "murmur2_random",
            "linger.ms": 500,  # flushing ends the wait; until then, the records must stay in one batch
        }
        if self._transactions:
            own["transactional.id"] = self._params.own_name
        self._producer = Producer(self._settings(own))
        self._connect_in_thread(self._producer)
        if self._transactions:
            self._producer.init_transactions(self._params.broker.timeout_s)

    def _write_in_thread(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        producer, timeout_s = self._producer, self._params.broker.timeout_s
        producer.poll(0)
        self.check()
        if not (records and self._transactions):
            return self._produce_in_thread(records)
        producer.begin_transaction()
        refusals = self._produce_in_thread(records)
        if not any(refusals):
            producer.commit_transaction(timeout_s)
            return refusals
        producer.abort_transaction(timeout_s)
        if any(each is not None and each.final for each in refusals):
            # librdkafka skips the sequence numbers of a batch that the broker has rejected, which would fail the
            # next transaction. A new producer starts a new sequence.
            self._producer = None
            _end(producer)
            self._open_in_thread()
        return [each or UNSENT for each in refusals]

    def _produce_in_thread(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        results: list[RecordRejection | None] = []
        for part in _parts(records):
            results += self._produce_part_in_thread(part)
            if any(each is not None and (each.collective or self._transactions) for each in results):
                break
        return results + [UNSENT] * (len(records) - len(results))

    def _produce_part_in_thread(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        failed: dict[int, Any] = {}

        def on_delivery(at: int, error: Any, message: object) -> None:
            if error is not None:
                failed[at] = error

        for at, each in enumerate(records):
            # The library would cut a string off at its first NUL character.
            headers = {name: value.encode() for name, value in each.headers.items()}
            try:
                self._producer.produce(
                    each.topic, each.value, each.key or None, headers=headers, on_delivery=partial(on_delivery, at)
                )
            except KafkaException as error:
                failed[at] = error.args[0]
        while self._producer.flush(POLL_S):
            self.check()
            if self._closed.is_set():
                raise BrokerError("closed")
        unexplained = [each for each in failed.values() if each.code() not in REJECTIONS]
        # After a rejection, librdkafka fails the rest of a transaction with errors of its own.
        if unexplained and not (self._transactions and len(unexplained) < len(failed)):
            raise KafkaException(unexplained[0])
        return [_rejection(failed[at]) if at in failed else None for at in range(len(records))]

    def _close_in_thread(self) -> None:
        if self._producer is not None:
            _end(self._producer)


def _parts(records: Sequence[BrokerRecord]) -> Iterator[Sequence[BrokerRecord]]:
    """Split records into consecutive groups of at most ``BATCH_BYTES``. A larger record gets a group of its own."""
    start = total = 0
    for at, each in enumerate(records):
        text = "".join([each.key, *each.headers, *each.headers.values()])
        size = len(each.value) + len(text.encode()) + 4 * len(each.headers) + RECORD_OVERHEAD_BYTES
        if total and total + size > BATCH_BYTES:
            yield records[start:at]
            start, total = at, 0
        total += size
    if total:
        yield records[start:]


def _rejection(error: Any) -> RecordRejection:
    code = error.code()
    if code not in REJECTIONS:
        return UNSENT
    return RecordRejection(error.str(), final=code not in TEMPORARY_ERRORS, collective=code in BATCH_ERRORS)


@implementer(IBus)
class Bus(_Client):
    """Carries messages between nodes on the single-partition topic ``GROUP-bus``.

    GROUP is the broker's ``group`` setting. Every node reads the whole topic.
    The key of a record names its recipient.
    """

    def __init__(self, site: ConnectionParams, number: int, on_packet: PacketHandler) -> None:
        super().__init__(site)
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
                for each in packets:
                    self._on_packet(each)

        def failed(failure: Any) -> None:
            self._error = self._error or failure.getErrorMessage()

        self._thread.call(self._receive_in_thread).addCallbacks(received, failed)

    def _open_in_thread(self) -> None:
        topic, timeout_s = self._params.shared_name, self._params.broker.timeout_s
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
        own = {
            "group.id": topic,
            "enable.auto.commit": False,
            "fetch.wait.max.ms": 100,
            "fetch.error.backoff.ms": 50,
            "fetch.queue.backoff.ms": 10,
        }
        self._consumer = Consumer(self._settings(own))
        self._consumer.assign([TopicPartition(topic, 0, OFFSET_END)])

    def _receive_in_thread(self) -> list[bytes]:
        self._producer.poll(0)
        return [each.value() or b"" for each in _batch(self._consumer, 1000) if each.key() in self._keys]

    def _close_in_thread(self) -> None:
        if self._producer is not None:
            self._producer.flush(IDLE_S)  # deliver the BYE packet
            _end(self._producer)
        if self._consumer is not None:
            self._consumer.close()
