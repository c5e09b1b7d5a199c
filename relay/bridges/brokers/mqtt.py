"""The bridge to an external MQTT 5 broker, built on paho-mqtt. Its I/O thread passes events to the reactor."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from paho.mqtt.client import Client, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.bridges.brokers.endpoints import WorkerThread
from relay.bridges.brokers.interfaces import (
    CONTENT_TYPE,
    ID,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IReader,
    IWriter,
    RecordRejection,
)
from relay.bridges.brokers.reconnect import ReceiveBuffer
from relay.config.bridges import Route, Source

SESSION_S: Final = 7 * 24 * 3600
"""How long the broker keeps a source's subscription and queued messages while relay is disconnected."""
PACKET_BYTES_MAX: Final = 1 << 28
FRAMING_BYTES: Final = 16
"""An upper bound on a packet's size, excluding its topic, properties and payload."""
PERMANENT_ERRORS: Final = (0x90, 0x99)
"""The reason codes for an invalid topic and an invalid payload."""


class _Client(Client):
    """A paho client that uses ``tell`` to run its callbacks in the reactor thread."""

    def __init__(
        self, name: str, tell: Callable[..., None], connected: Callable[..., None], answered: Callable[..., None],
        ended: Callable[[str], None], came: Callable[..., None],
    ) -> None:  # fmt: skip
        super().__init__(
            CallbackAPIVersion.VERSION2, name, protocol=MQTTv5, reconnect_on_failure=False, manual_ack=True
        )
        self.on_connect = lambda _, __, flags, code, said: tell(connected, code, said)
        self.on_disconnect = lambda _, __, flags, code, said: tell(ended, f"connection lost ({code})")
        self.on_publish = lambda _, __, number, code, said: tell(answered, number, code)
        self.on_subscribe = lambda _, __, number, codes, said: tell(answered, number, codes[0])
        self.on_message = lambda _, __, message: tell(came, message)


class _Connection:
    """One connection to an MQTT broker.

    ``came`` is called with incoming messages. ``answers`` maps packet IDs to the reason codes that the broker returned.
    """

    def __init__(
        self, site: ConnectionParams, name: str, lost: Callable[[str], None] = lambda why: None,
        came: Callable[..., None] = lambda message: None,
    ) -> None:  # fmt: skip
        self.error = ""
        self.welcome: Any = None
        self.answers: dict[int, Any] = {}
        self._params = site
        self._lost = lost
        self._thread = WorkerThread(site.reactor, f"mqtt {site.name}")
        self._waiting: tuple[Callable[[], bool], Deferred[None]] | None = None
        self.client = _Client(name, site.reactor.callFromThread, self._connected, self._answered, self._end, came)

    async def open(self, session: Any) -> None:
        """Connect to the broker.

        If ``session`` holds CONNECT properties, resume the previous session. If it is None, start a clean session.
        """
        client, broker = self.client, self._params.broker
        if broker.username:
            client.username_pw_set(broker.username, str(broker.password))
        client.connect_timeout = broker.timeout_s
        try:
            await self._thread.call(partial(self._connect_there, session, session is None))
        except (OSError, ValueError) as error:
            raise BrokerError(str(error)) from None
        await self.until(lambda: self.welcome is not None)
        # paho reads this limit when sending, but its setter works only before connecting.
        client._max_inflight_messages = getattr(self.welcome, "ReceiveMaximum", 0xFFFF)

    async def until(self, so: Callable[[], bool]) -> None:
        """Wait until the predicate is true, checking it after each response."""
        self.check()
        if not so():
            self._waiting = so, (waiting := Deferred[None]())
            await waiting
            self.check()

    def check(self) -> None:
        if self.error:
            raise BrokerError(self.error)

    async def close(self) -> None:
        self._waiting = None
        self._end("closed")
        await self._thread.call(self._close_there, last=True)

    def _connect_there(self, session: Any, clean: bool) -> None:
        broker = self._params.broker
        if broker.tls is not None:
            context = ssl.create_default_context(cafile=broker.tls.ca or None)
            if broker.tls.certificate:
                context.load_cert_chain(broker.tls.certificate, broker.tls.key)
            self.client.tls_set_context(context)
        self.client.connect(*self._params.server, round(broker.timeout_s), clean_start=clean, properties=session)
        self.client.loop_start()

    def _close_there(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()

    def _connected(self, code: Any, said: Any) -> None:
        if code.is_failure:
            self._end(f"the broker refused the connection: {code}")
        else:
            self.welcome = said
            self._look()

    def _answered(self, number: int, code: Any) -> None:
        self.answers[number] = code
        self._look()

    def _end(self, why: str) -> None:
        if not self.error:
            self.error = why
            self._lost(why)
            self._look()

    def _look(self) -> None:
        if self._waiting is not None and (self.error or self._waiting[0]()):
            (_, waiting), self._waiting = self._waiting, None
            waiting.callback(None)


@implementer(IReader)
class Reader:
    """Subscribes with QoS 1 in a persistent session, using a shared subscription if there are several nodes."""

    def __init__(self, site: ConnectionParams, config: Source) -> None:
        self._topic = f"$share/{site.shared_name}/{config.topic}" if site.several else config.topic
        self._batch_max = config.batch_max
        self._arrivals = ReceiveBuffer(site.reactor, config.batch_max)
        self._line = _Connection(site, site.own_name, self._arrivals.lost, self._on_message)

    async def open(self) -> None:
        line = self._line
        session = Properties(PacketTypes.CONNECT)
        session.SessionExpiryInterval = SESSION_S
        session.ReceiveMaximum = 2 * self._batch_max
        await line.open(session)
        options = SubscribeOptions(1, retainAsPublished=True, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        try:
            line.client.subscribe(self._topic, options=options)
        except ValueError as error:
            raise BrokerError(f"{self._topic}: {error}") from None
        await line.until(lambda: bool(line.answers))
        _, code = line.answers.popitem()
        if code.is_failure:
            raise BrokerError(f"the broker refused the subscription to {self._topic}: {code}")

    async def read(self) -> list[BrokerRecord]:
        return await self._arrivals.read()

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        self._line.check()
        for each in records:
            self._line.client.ack(*each.place)

    async def close(self) -> None:
        await self._line.close()

    def _on_message(self, message: Any) -> None:
        headers = dict(getattr(message.properties, "UserProperty", ()))
        if hasattr(message.properties, "ContentType"):
            headers[CONTENT_TYPE] = message.properties.ContentType
        id_, place = headers.get(ID, ""), (message.mid, message.qos)
        self._arrivals.add(BrokerRecord(message.topic, message.payload, "", headers, id_, message.retain, place))


@implementer(IWriter)
class Writer:
    """Publishes records with QoS 1."""

    def __init__(self, site: ConnectionParams, config: Route) -> None:
        self._line = _Connection(site, f"{site.own_name}-out")

    async def open(self) -> None:
        await self._line.open(None)

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        line = self._line
        line.check()
        sent = [self._send(each) for each in records]
        count = sum(isinstance(each, int) for each in sent)
        await line.until(lambda: len(line.answers) >= count)
        return [_outcome(line.answers.pop(each)) if isinstance(each, int) else each for each in sent]

    async def close(self) -> None:
        await self._line.close()

    def _send(self, record: BrokerRecord) -> int | RecordRejection:
        """Publish a record and return its packet ID, or a rejection."""
        welcome, headers = self._line.welcome, dict(record.headers)
        properties = Properties(PacketTypes.PUBLISH)
        if CONTENT_TYPE in headers:
            properties.ContentType = headers.pop(CONTENT_TYPE)
        properties.UserProperty = list(headers.items())
        most = getattr(welcome, "MaximumPacketSize", PACKET_BYTES_MAX)
        if len(record.topic.encode()) + len(properties.pack()) + len(record.value) + FRAMING_BYTES > most:
            return RecordRejection(f"it is larger than the broker's limit of {most} bytes", final=True)
        retain = record.retained and bool(getattr(welcome, "RetainAvailable", True))
        try:
            return self._line.client.publish(record.topic, record.value, 1, retain, properties).mid
        except ValueError as error:
            return RecordRejection(str(error), final=True)


def _outcome(code: Any) -> RecordRejection | None:
    return RecordRejection(str(code), code.value in PERMANENT_ERRORS) if code.is_failure else None
