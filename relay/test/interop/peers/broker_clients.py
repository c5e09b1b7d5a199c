"""Blocking producers and consumers for each broker, built on its usual Python client.

Here a *topic* is whatever stores messages for a reader: a Kafka topic, a JetStream stream with one subject, a RabbitMQ
queue or a Mosquitto session.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

import attrs

from relay.test.support.servers.broker_process import BrokerProcess

T = TypeVar("T")
WAIT_S: Final = 60.0


class Away(Exception):
    """The broker is unreachable, or did not confirm an operation."""


@attrs.frozen
class Sent:
    """A message. ``id`` is for brokers that do not assign one."""

    value: bytes
    key: str = ""
    headers: dict[str, str] = attrs.Factory(dict)
    id: str = ""


class Outside:
    """Another program that uses the broker. One thread may call ``put`` while another calls ``taken``."""

    def __init__(self, broker: BrokerProcess) -> None:
        self.port = broker.port
        self._taken: defaultdict[str, list[Sent]] = defaultdict(list)

    def make(self, *topics: str, read: bool = True) -> None:
        """Create topics. Set ``read`` if ``taken`` will be called for them."""
        raise NotImplementedError

    def put(self, topic: str, messages: Sequence[Sent]) -> None:
        """Send messages, and wait until the broker has confirmed them. Raises ``Away``."""
        raise NotImplementedError

    def _take(self, topic: str) -> list[Sent]:
        raise NotImplementedError

    def taken(self, topic: str) -> list[Sent]:
        """Return all messages that ``topic`` has received so far."""
        more = self._take(topic)
        self._taken[topic] += more
        return self._taken[topic]

    def close(self) -> None:
        pass


class KafkaOutside(Outside):
    """Creates topics with three partitions, and does not read aborted transactions."""

    def __init__(self, broker: BrokerProcess) -> None:
        import confluent_kafka.admin

        super().__init__(broker)
        self._kafka = confluent_kafka
        self.settings = {"bootstrap.servers": f"127.0.0.1:{self.port}", "log_level": 0, "reconnect.backoff.max.ms": 500}
        self._producer = confluent_kafka.Producer(self.settings | {"enable.idempotence": True})
        self._consumers: dict[str, Any] = {}

    def make(self, *topics: str, read: bool = True, config: dict[str, str] | None = None) -> None:
        admin = self._kafka.admin.AdminClient(self.settings)
        new = [self._kafka.admin.NewTopic(topic, 3, config=config or {}) for topic in topics]
        futures = admin.create_topics(new, request_timeout=WAIT_S)
        for future in futures.values():
            future.result()

    def delete(self, topic: str) -> None:
        admin = self._kafka.admin.AdminClient(self.settings)
        admin.delete_topics([topic], request_timeout=WAIT_S)[topic].result()
        self._producer = self._kafka.Producer(self.settings | {"enable.idempotence": True})  # It knows the old topic.

    def put(self, topic: str, messages: Sequence[Sent]) -> None:
        errors: list[object] = []
        for message in messages:
            self._producer.produce(
                topic,
                message.value,
                message.key or None,
                headers=message.headers,
                on_delivery=lambda e, _: errors.append(e),
            )
        if self._producer.flush(2 * WAIT_S) or any(errors):
            raise Away(errors)

    def _take(self, topic: str) -> list[Sent]:
        if topic not in self._consumers:
            own = {"group.id": "outside", "enable.auto.commit": False, "fetch.wait.max.ms": 100}
            consumer = self._consumers[topic] = self._kafka.Consumer(self.settings | own)
            consumer.assign([self._kafka.TopicPartition(topic, at, self._kafka.OFFSET_BEGINNING) for at in range(3)])
        return [
            Sent(
                message.value() or b"",
                (message.key() or b"").decode(),
                {k: v.decode() for k, v in message.headers() or ()},
            )
            for message in self._consumers[topic].consume(10_000, 0.05)
            if message.error() is None
        ]

    def committed(self, group: str, topic: str) -> list[int]:
        """Return a consumer group's offset in each partition. It is negative where the group has none."""
        with contextlib.closing(self._kafka.Consumer(self.settings | {"group.id": group})) as consumer:
            partitions = [self._kafka.TopicPartition(topic, at) for at in range(3)]
            return [partition.offset for partition in consumer.committed(partitions, WAIT_S)]

    def close(self) -> None:
        for consumer in self._consumers.values():
            consumer.close()
        self._producer.purge()


class NatsOutside(Outside):
    """Opens a connection for each call."""

    def run(self, work: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        """Call ``work`` with a JetStream context, and return its result. Raises ``Away``."""
        import nats

        async def quiet(error: Exception) -> None:
            """Do not log the error, because it is also raised."""

        async def run() -> T:
            url = f"nats://127.0.0.1:{self.port}"
            client = await nats.connect(
                url,
                allow_reconnect=False,
                error_cb=quiet,
                connect_timeout=WAIT_S,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
            )
            try:
                return await work(client.jetstream(timeout=5))
            finally:
                await client.close()

        try:
            with ThreadPoolExecutor(1) as own_loop:
                return own_loop.submit(asyncio.run, run()).result()
        except (nats.errors.Error, OSError) as error:
            raise Away(repr(error)) from error

    def make(self, *topics: str, read: bool = True) -> None:
        async def work(streams: Any) -> None:
            for topic in topics:
                await streams.add_stream(name=topic.replace(".", "-").replace("*", "x"), subjects=[topic])

        self.run(work)

    def delete(self, topic: str) -> None:
        self.run(lambda streams: streams.delete_stream(topic))

    def put(self, topic: str, messages: Sequence[Sent]) -> None:
        async def work(streams: Any) -> None:
            for message in messages:
                headers = message.headers | ({"relay-key": message.key} if message.key else {})
                await streams.publish(topic, message.value, headers=headers or None)

        self.run(work)

    def _take(self, topic: str) -> list[Sent]:
        async def work(streams: Any) -> list[Sent]:
            name = topic.replace(".", "-")
            last = (await streams.stream_info(name)).state.last_seq
            messages = [await streams.get_msg(name, at) for at in range(len(self._taken[topic]) + 1, last + 1)]
            return [
                Sent(message.data or b"", (message.headers or {}).get("relay-key", ""), message.headers)
                for message in messages
            ]

        return self.run(work)


class RabbitOutside(Outside):
    """Opens a connection for each call."""

    @contextlib.contextmanager
    def channel(self) -> Iterator[Any]:
        import pika

        where = pika.ConnectionParameters("127.0.0.1", self.port, socket_timeout=WAIT_S, stack_timeout=2 * WAIT_S)
        try:
            with pika.BlockingConnection(where) as connection:
                yield connection.channel()
        except (pika.exceptions.AMQPError, pika.adapters.utils.connection_workflow.AMQPConnectorException) as error:
            raise Away(repr(error)) from error

    def make(self, *topics: str, read: bool = True) -> None:
        with self.channel() as channel:
            for topic in topics:
                channel.queue_declare(topic, durable=True)

    def put(self, topic: str, messages: Sequence[Sent]) -> None:
        import pika

        with self.channel() as channel:
            channel.confirm_delivery()
            for message in messages:
                headers = message.headers | ({"relay-key": message.key} if message.key else {})
                properties = pika.BasicProperties(headers=headers, delivery_mode=2, message_id=message.id or None)
                channel.basic_publish("", topic, message.value, properties, mandatory=True)

    def _take(self, topic: str) -> list[Sent]:
        messages = self._taken[topic]  # record each one at once, in case the connection breaks after its ack
        with self.channel() as channel:
            for method, properties, body in channel.consume(topic, inactivity_timeout=0.05):
                if method is None:
                    break
                messages.append(Sent(body, properties.headers.get("relay-key", ""), properties.headers))
                channel.basic_ack(method.delivery_tag)
        return []


class MosquittoOutside(Outside):
    """Keeps its readers connected, and opens a connection for each ``put``. MQTT messages have no keys."""

    def __init__(self, broker: BrokerProcess) -> None:
        super().__init__(broker)
        self._readers: list[Any] = []

    def _client(self, name: str) -> Any:
        from paho.mqtt import client as paho
        from paho.mqtt.enums import CallbackAPIVersion

        client = paho.Client(CallbackAPIVersion.VERSION2, name, protocol=paho.MQTTv5)
        connect_properties = _properties(1, SessionExpiryInterval=3600 if name else 0)
        try:
            client.connect("127.0.0.1", self.port, clean_start=not name, properties=connect_properties)
        except OSError as error:
            raise Away(repr(error)) from error
        return client

    def _loop_until(self, client: Any, condition: Callable[[], object]) -> None:
        end = time.monotonic() + WAIT_S
        while not condition():
            if client.loop(0.05) or time.monotonic() > end:
                raise Away("connection lost")

    def make(self, *topics: str, read: bool = True) -> None:
        def on_message(client: object, data: object, message: Any) -> None:
            self._taken[message.topic].append(Sent(message.payload, "", dict(message.properties.UserProperty)))

        if read:
            answers: list[object] = []
            client = self._client(f"outside-{len(self._readers)}")
            self._readers.append(client)
            client.on_message = on_message
            client.on_subscribe = lambda *answer: answers.append(answer)
            client.on_connect = lambda *answer: client.subscribe([(topic, 1) for topic in topics])
            self._loop_until(client, lambda: answers)
            client.reconnect_delay_set(0.1, 0.2)
            client.loop_start()

    def put(self, topic: str, messages: Sequence[Sent]) -> None:
        client = self._client("")
        try:
            self._loop_until(client, client.is_connected)
            for message in messages:
                pairs = [*message.headers.items(), *([("relay-id", message.id)] if message.id else ())]
                properties = _properties(3, UserProperty=pairs) if pairs else None
                self._loop_until(client, client.publish(topic, message.value, 1, properties=properties).is_published)
        except RuntimeError as error:
            raise Away(repr(error)) from error
        finally:
            client.disconnect()

    def taken(self, topic: str) -> list[Sent]:
        return list(self._taken[topic])

    def close(self) -> None:
        for reader in self._readers:
            reader.disconnect()
            reader.loop_stop()


def _properties(packet: int, **values: object) -> Any:
    from paho.mqtt.properties import Properties

    properties = Properties(packet)
    for name, value in values.items():
        setattr(properties, name, value)
    return properties


OUTSIDES: Final[dict[str, type[Outside]]] = {
    "kafka": KafkaOutside,
    "nats": NatsOutside,
    "rabbitmq": RabbitOutside,
    "mqtt": MosquittoOutside,
}
