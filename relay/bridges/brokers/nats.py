"""The NATS bridge, for core subjects and for JetStream through its request API (``$JS.API.…``)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.internet.task import LoopingCall
from zope.interface import implementer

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
from relay.bridges.brokers.nats_protocol import NatsMessage, NatsProtocol, encode_headers
from relay.bridges.brokers.reconnect import ReceiveBuffer, repeat
from relay.config.bridges import Route, Source

KEY: Final = "relay-key"
"""The header that carries a record's key, since NATS messages have no key."""
TOO_LARGE: Final = frozenset((10054, 10097))
"""The error codes with which JetStream reports that a message or its headers are too large."""
NO_MESSAGES_STATUSES: Final = ("404", "408")
"""The statuses that end a pull request when no more messages are available."""
CONSUMER_NOT_FOUND: Final = 10014
PROGRESS_S_MIN: Final = 0.05
NS_PER_S: Final = 1_000_000_000


class _ApiError(msgspec.Struct):
    err_code: int = 0
    description: str = ""


class _ApiResponse(msgspec.Struct):
    """The fields of a JetStream response that relay uses."""

    error: _ApiError | None = None
    stream: str = ""
    streams: list[str] | None = None
    config: dict[str, Any] = {}


def _parse_response(message: NatsMessage, no_responders_text: str) -> _ApiResponse:
    """Parse a JetStream response. ``no_responders_text`` is the error description to use if there are no responders."""
    if message.status:
        return _ApiResponse(_ApiError(0, no_responders_text if message.status.startswith("503") else message.status))
    try:
        return msgspec.json.decode(message.body, type=_ApiResponse)
    except ValueError:
        return _ApiResponse(_ApiError(0, "the response did not come from JetStream"))


@implementer(IReader)
class Reader:
    """Reads from NATS under the name ``GROUP-SOURCE``.

    GROUP is the broker's ``group`` setting, and SOURCE is the name of the configured source.

    With core NATS, the name identifies a queue group. With JetStream, it identifies a durable pull consumer. If that
    consumer already exists, its settings are left unchanged, except that its subject filter is set to the source's
    ``topic``.
    """

    def __init__(self, params: ConnectionParams, config: Source) -> None:
        self._params = params
        self._config = config
        self._receive_buffer = ReceiveBuffer(params.reactor, config.batch_max)
        self._nats = NatsProtocol(params, self._receive_buffer.lost)
        self._pull_subject = ""
        self._pull_remaining = 0
        """The number of messages that the outstanding pull request may still deliver."""
        self._pulled_at = 0.0
        self._pull_request = {"batch": config.batch_max, "expires": int(IDLE_S * NS_PER_S / 2)}
        self._unacknowledged: set[str] = set()
        """The reply subjects of the JetStream messages that this reader holds."""
        self._progress: LoopingCall | None = None

    async def open(self) -> None:
        config = self._config
        name = self._params.shared_name
        await self._nats.open()
        if not config.jetstream:
            self._nats.subscribe(config.topic, self._on_message, name)
            await self._nats.flush()
            return

        streams = (await self._call_api("STREAM.NAMES", {"subject": config.topic})).streams or []
        if len(streams) != 1:
            raise BrokerError(f"{len(streams)} streams match {config.topic}; create one, or set jetstream: false")
        settings = await self._ensure_consumer(streams[0], name)
        for field, limit in (("batch", "max_batch"), ("expires", "max_expires")):
            if settings.get(limit):
                self._pull_request[field] = min(self._pull_request[field], settings[limit])

        ack_wait_s = min([settings["ack_wait"], *settings.get("backoff", ())]) / NS_PER_S
        self._progress = repeat(self._params.reactor, max(ack_wait_s / 3, PROGRESS_S_MIN), self._report_progress)
        self._pull_subject = f"$JS.API.CONSUMER.MSG.NEXT.{streams[0]}.{name}"
        self._nats.subscribe(self._nats.inbox, self._on_pull_response)

    async def read(self) -> list[BrokerRecord]:
        if self._pull_subject and not self._pull_remaining:
            self._pull_remaining = self._pull_request["batch"]
            self._pulled_at = self._params.reactor.seconds()
            self._nats.publish(self._pull_subject, msgspec.json.encode(self._pull_request), reply=self._nats.inbox)

        records = await self._receive_buffer.read()
        if not records:
            await self._nats.flush()
            waited_s = self._params.reactor.seconds() - self._pulled_at
            if self._pull_remaining and waited_s > self._params.broker.timeout_s:
                raise BrokerError("JetStream did not answer the consumer's pull request")
        return records

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        if self._pull_subject:
            for record in records:
                self._unacknowledged.discard(record.ack_handle)
                self._nats.publish(record.ack_handle, b"")
            await self._nats.flush()

    async def close(self) -> None:
        if self._progress is not None and self._progress.running:
            self._progress.stop()
        self._nats.close()

    async def _ensure_consumer(self, stream: str, name: str) -> dict[str, Any]:
        """Create the consumer if it is missing, and return its settings."""
        config = self._config
        existing = await self._call_api(f"CONSUMER.INFO.{stream}.{name}", None, CONSUMER_NOT_FOUND)
        settings = existing.config or {
            "durable_name": name,
            "ack_policy": "explicit",
            "ack_wait": int(self._params.broker.timeout_s * NS_PER_S),
            "deliver_policy": "all" if config.start == "earliest" else "new",
        }
        # With any other policy, JetStream would consider messages acknowledged that relay has not stored.
        if settings.get("ack_policy") != "explicit" or settings.get("deliver_subject"):
            raise BrokerError(
                f"the consumer {name} must be a pull consumer with explicit acknowledgements; delete it, or give the "
                "source another name"
            )

        subjects = settings.pop("filter_subjects", None) or [settings.get("filter_subject")]
        if subjects == [config.topic]:
            return settings
        request = {"stream_name": stream, "config": settings | {"filter_subject": config.topic}}
        return (await self._call_api(f"CONSUMER.DURABLE.CREATE.{stream}.{name}", request)).config

    def _report_progress(self) -> None:
        """Restart the ``ack_wait`` of the messages that this reader holds, so that they are not redelivered."""
        for reply in self._unacknowledged:
            self._nats.publish(reply, b"+WPI")

    async def _call_api(
        self, operation: str, request: dict[str, Any] | None, tolerated: int | None = None
    ) -> _ApiResponse:
        body = b"" if request is None else msgspec.json.encode(request)
        response = _parse_response(await self._nats.request(f"$JS.API.{operation}", body), "JetStream is off")
        if response.error is not None and response.error.err_code != tolerated:
            raise BrokerError(f"{operation}: {response.error.description}")
        return response

    def _on_message(self, message: NatsMessage, id_: str = "") -> None:
        key = message.headers.pop(KEY, "")
        self._receive_buffer.add(
            BrokerRecord(message.subject, message.body, key, message.headers, id_, ack_handle=message.reply)
        )

    def _on_pull_response(self, message: NatsMessage) -> None:
        if message.reply.startswith("$JS.ACK."):
            # $JS.ACK.[domain.account.]stream.consumer.deliveries.sequence.consumer's.time.pending[.token]
            words = message.reply.split(".")
            stream, _, _, sequence, _, time_ns = words[2:8] if len(words) == 9 else words[4:10]
            self._pull_remaining = max(0, self._pull_remaining - 1)
            self._unacknowledged.add(message.reply)
            # Sequence numbers are used again if the stream is recreated or restored.
            self._on_message(message, f"{stream}/{sequence}/{time_ns}")
        elif message.status.startswith(NO_MESSAGES_STATUSES):
            self._pull_remaining = 0
            self._receive_buffer.wake()
        else:
            self._receive_buffer.lost(f"JetStream returned status {message.status}")


@implementer(IWriter)
class Writer:
    """Publishes to NATS. JetStream deduplicates records by ID within the stream's ``duplicate_window``."""

    blocked = ""

    def __init__(self, params: ConnectionParams, config: Route) -> None:
        self._params = params
        self._jetstream = config.jetstream
        self._nats = NatsProtocol(params)

    async def open(self) -> None:
        await self._nats.open()

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        self._nats.check()
        if not records:
            return []
        self._nats.denied.clear()
        sent = [self._send(record) for record in records]
        requests = [result for result in sent if isinstance(result, Deferred)]
        try:
            await self._nats.flush()  # this collects any permission errors; denied requests get no response
            permitted = [
                result
                for record, result in zip(records, sent, strict=True)
                if isinstance(result, Deferred) and record.topic not in self._nats.denied
            ]
            await self._await_responses(permitted)
            return [await self._outcome(record, result) for record, result in zip(records, sent, strict=True)]
        finally:
            for request in requests:
                request.addErrback(lambda failure: failure.trap(BrokerError, CancelledError)).cancel()

    async def close(self) -> None:
        self._nats.close()

    def _send(self, record: BrokerRecord) -> Deferred[NatsMessage] | RecordRejection | None:
        if any(segment in ("", "*", ">") or " " in segment for segment in record.topic.split(".")):
            return RecordRejection("the topic is not a valid NATS subject", is_permanent=True)

        message_id = f"{record.topic}/{record.id}" if record.id else ""
        extra_headers = {"Nats-Msg-Id": message_id, KEY: record.key}
        head = encode_headers(
            record.headers | {name: value for name, value in extra_headers.items() if value and value.isprintable()}
        )
        if len(head) + len(record.value) > self._nats.info.max_payload:
            return RecordRejection(
                f"it is larger than the server's max_payload, {self._nats.info.max_payload}", is_permanent=True
            )

        if self._jetstream:
            return self._nats.request(record.topic, record.value, head)
        self._nats.publish(record.topic, record.value, head)
        return None

    async def _await_responses(self, requests: list[Deferred[NatsMessage]]) -> None:
        """Wait up to half of ``timeout_s`` for the responses, then check the connection if any are missing.

        A request gets no response at all if its subject has ordinary subscribers but no JetStream stream stores it. One
        missing response must therefore not cause the other records to fail.
        """
        done: Deferred[None] = Deferred()

        def finish() -> None:
            if not done.called:
                done.callback(None)

        timer = self._params.reactor.callLater(self._params.broker.timeout_s / 2, finish)
        DeferredList(requests).addCallback(lambda _: finish())
        try:
            await done
        finally:
            if timer.active():
                timer.cancel()
        if not all(request.called for request in requests):
            await self._nats.flush()

    async def _outcome(
        self, record: BrokerRecord, sent: Deferred[NatsMessage] | RecordRejection | None
    ) -> RecordRejection | None:
        if record.topic in self._nats.denied:
            return RecordRejection("the user may not publish there")
        if not isinstance(sent, Deferred):
            return sent
        if not sent.called:
            return RecordRejection("JetStream did not answer; check that a stream has the subject")
        response = _parse_response(await sent, "no stream has the subject; create one, or set jetstream: false")
        if response.error is None:
            return None if response.stream else RecordRejection("the response did not come from JetStream")
        return RecordRejection(response.error.description, response.error.err_code in TOO_LARGE)


@implementer(IBus)
class Bus:
    """Carries packets between relay nodes over core NATS.

    Each node listens on the subject ``GROUP-bus.NUMBER``. GROUP is the broker's ``group`` setting, and NUMBER is the
    node's number on the bus.
    """

    def __init__(self, params: ConnectionParams, number: int, on_packet: PacketHandler) -> None:
        self._name = params.shared_name
        self._number = number
        self._on_packet = on_packet
        self._nats = NatsProtocol(params)

    async def open(self) -> None:
        await self._nats.open()
        for address in (self._number, ALL):
            self._nats.subscribe(f"{self._name}.{address}", lambda message: self._on_packet(message.body))
        await self._nats.flush()

    def publish(self, to: int, packet: bytes) -> None:
        self._nats.publish(f"{self._name}.{to}", packet)

    def check(self) -> None:
        self._nats.check()
        if self._nats.denied:
            raise BrokerError(f"the user may not publish to {self._name}.*")

    async def close(self) -> None:
        self._nats.close()
