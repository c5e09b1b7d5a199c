"""The NATS bridge, for core subjects and for JetStream through its request API (``$JS.API.…``)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from zope.interface import implementer

from relay.bridges.brokers.interfaces import (
    ALL,
    IDLE_S,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    Heard,
    IBus,
    IReader,
    IWriter,
    RecordRejection,
)
from relay.bridges.brokers.nats_protocol import NatsMessage, NatsProtocol, head_of
from relay.bridges.brokers.reconnect import ReceiveBuffer
from relay.config.bridges import Route, Source

KEY: Final = "relay-key"
"""The header that carries a record's key, since NATS messages have no key."""
TOO_LARGE: Final = frozenset((10054, 10097))
"""JetStream's error codes for a message, or its headers, exceeding the stream's limit."""
EMPTY: Final = ("404", "408")
"""The statuses that end a pull request when no more messages are available."""
NS: Final = 1_000_000_000


class _ApiError(msgspec.Struct):
    err_code: int = 0
    description: str = ""


class _Answer(msgspec.Struct):
    """The fields of a JetStream response that relay uses."""

    error: _ApiError | None = None
    stream: str = ""
    streams: list[str] | None = None


def _answer(came: NatsMessage, nobody: str) -> _Answer:
    """Parse a JetStream response. ``nobody`` is the error description to use if there are no responders."""
    if came.status:
        return _Answer(_ApiError(0, nobody if came.status.startswith("503") else came.status))
    try:
        return msgspec.json.decode(came.body, type=_Answer)
    except ValueError:
        return _Answer(_ApiError(0, "the response did not come from JetStream"))


@implementer(IReader)
class Reader:
    """Reads from NATS under the name ``GROUP-SOURCE``.

    With JetStream, that is the name of a durable pull consumer. With core NATS, it is the name of a queue group.
    """

    def __init__(self, site: ConnectionParams, config: Source) -> None:
        self._params = site
        self._config = config
        self._arrivals = ReceiveBuffer(site.reactor, config.batch_max)
        self._nats = NatsProtocol(site, self._arrivals.lost)
        self._next = ""
        self._wanted = 0
        """Messages that the outstanding pull request may still deliver."""
        self._asked_at = 0.0

    async def open(self) -> None:
        config, name = self._config, self._params.shared_name
        await self._nats.open()
        if not config.jetstream:
            self._nats.subscribe(config.topic, self._on_message, name)
            await self._nats.flush()
            return
        streams = (await self._api("STREAM.NAMES", {"subject": config.topic})).streams or []
        if len(streams) != 1:
            raise BrokerError(f"{len(streams)} streams match {config.topic}; create one, or set jetstream: false")
        consumer = {
            "durable_name": name, "ack_policy": "explicit", "filter_subject": config.topic,
            "deliver_policy": "all" if config.start == "earliest" else "new",
            "ack_wait": int(self._params.broker.timeout_s * NS),
        }  # fmt: skip
        await self._api(f"CONSUMER.DURABLE.CREATE.{streams[0]}.{name}", {"stream_name": streams[0], "config": consumer})
        self._next = f"$JS.API.CONSUMER.MSG.NEXT.{streams[0]}.{name}"
        self._nats.subscribe(self._nats.inbox, self._pulled)

    async def read(self) -> list[BrokerRecord]:
        if self._next and not self._wanted:
            self._wanted, self._asked_at = self._config.batch_max, self._params.reactor.seconds()
            request = msgspec.json.encode({"batch": self._wanted, "expires": int(IDLE_S * NS / 2)})
            self._nats.publish(self._next, request, reply=self._nats.inbox)
        records = await self._arrivals.read()
        if not records:
            await self._nats.flush()
            if self._wanted and self._params.reactor.seconds() - self._asked_at > self._params.broker.timeout_s:
                raise BrokerError("JetStream did not answer the consumer's pull request")
        return records

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        if self._next:
            for each in records:
                self._nats.publish(each.place, b"")
            await self._nats.flush()

    async def close(self) -> None:
        self._nats.close()

    async def _api(self, what: str, request: dict[str, Any]) -> _Answer:
        answer = _answer(await self._nats.ask(f"$JS.API.{what}", msgspec.json.encode(request)), "JetStream is off")
        if answer.error is not None:
            raise BrokerError(f"{what}: {answer.error.description}")
        return answer

    def _on_message(self, came: NatsMessage, id_: str = "") -> None:
        key = came.headers.pop(KEY, "")
        self._arrivals.add(BrokerRecord(came.subject, came.body, key, came.headers, id_, place=came.reply))

    def _pulled(self, came: NatsMessage) -> None:
        if came.reply.startswith("$JS.ACK."):
            # $JS.ACK.[domain.account.]stream.consumer.deliveries.sequence.consumer's.time.pending[.token]
            words = came.reply.split(".")
            stream, _, _, sequence = words[2:6] if len(words) == 9 else words[4:8]
            self._wanted = max(0, self._wanted - 1)
            self._on_message(came, f"{stream}/{sequence}")
        elif came.status.startswith(EMPTY):
            self._wanted = 0
            self._arrivals.wake()
        else:
            self._arrivals.lost(f"JetStream returned status {came.status}")


@implementer(IWriter)
class Writer:
    """Publishes to NATS. JetStream deduplicates records by ID within the stream's ``duplicate_window``."""

    def __init__(self, site: ConnectionParams, config: Route) -> None:
        self._jetstream = config.jetstream
        self._nats = NatsProtocol(site)

    async def open(self) -> None:
        await self._nats.open()

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        self._nats.check()
        if not records:
            return []
        self._nats.denied.clear()
        sent = [self._send(each) for each in records]
        try:
            await self._nats.flush()  # this collects any permission errors; denied requests get no response
            return [await self._outcome(record, each) for record, each in zip(records, sent, strict=True)]
        finally:
            for each in sent:
                if isinstance(each, Deferred):
                    each.addErrback(lambda failure: failure.trap(BrokerError, CancelledError)).cancel()

    async def close(self) -> None:
        self._nats.close()

    def _send(self, record: BrokerRecord) -> Deferred[NatsMessage] | RecordRejection | None:
        if any(each in ("", "*", ">") or " " in each for each in record.topic.split(".")):
            return RecordRejection("the topic is not a valid NATS subject", final=True)
        more = {"Nats-Msg-Id": record.id and f"{record.topic}/{record.id}", KEY: record.key}
        head = head_of(record.headers | {name: value for name, value in more.items() if value and value.isprintable()})
        if len(head) + len(record.value) > self._nats.info.max_payload:
            return RecordRejection(
                f"it is larger than the server's max_payload, {self._nats.info.max_payload}", final=True
            )
        if self._jetstream:
            return self._nats.ask(record.topic, record.value, head)
        self._nats.publish(record.topic, record.value, head)
        return None

    async def _outcome(
        self, record: BrokerRecord, sent: Deferred[NatsMessage] | RecordRejection | None
    ) -> RecordRejection | None:
        if record.topic in self._nats.denied:
            return RecordRejection("the user may not publish there")
        if not isinstance(sent, Deferred):
            return sent
        answer = _answer(await sent, "no stream has the subject; create one, or set jetstream: false")
        if answer.error is None:
            return None if answer.stream else RecordRejection("the response did not come from JetStream")
        return RecordRejection(answer.error.description, answer.error.err_code in TOO_LARGE)


@implementer(IBus)
class Bus:
    """A bus on the core NATS subjects ``GROUP-bus.NUMBER``."""

    def __init__(self, site: ConnectionParams, number: int, heard: Heard) -> None:
        self._name = site.shared_name
        self._number = number
        self._on_packet = heard
        self._nats = NatsProtocol(site)

    async def open(self) -> None:
        await self._nats.open()
        for each in (self._number, ALL):
            self._nats.subscribe(f"{self._name}.{each}", lambda came: self._on_packet(came.body))
        await self._nats.flush()

    def say(self, to: int, packet: bytes) -> None:
        self._nats.publish(f"{self._name}.{to}", packet)

    def check(self) -> None:
        self._nats.check()
        if self._nats.denied:
            raise BrokerError(f"the user may not publish to {self._name}.*")

    async def close(self) -> None:
        self._nats.close()
