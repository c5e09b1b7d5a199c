"""Tests for bridges to real Kafka, NATS, RabbitMQ and Mosquitto brokers, using each broker's usual client.

Each broker is started once, so it has a single test that runs all the steps.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import Client, connect
from relay.client.events import Event
from relay.dialects.mqtt import codec
from relay.test.campaigns.broker_faults import routes_up
from relay.test.interop.bridges import broker_edge_cases as edge
from relay.test.interop.peers.broker_clients import OUTSIDES, Outside, Sent
from relay.test.interop.peers.nats_accounts import new_keys, operator_settings
from relay.test.support.fixtures.mqtt import V5, publish
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.polling import until
from relay.test.support.servers.broker_process import BROKERS, BrokerProcess, NatsProcess
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_process import linked

FAST_RETRY = {"retry_s_max": 0.3}
LARGE = b"x" * 1_040_000
"""A message that takes several packets on a bus. With a little more, it exceeds the limit of each broker."""


def without_repeats(texts: Iterable[Any]) -> list[Any]:
    """Drop repeats. On a busy host, a sink may reconnect and send a message again."""
    return list(dict.fromkeys(texts))


async def repeat_until(condition: Callable[[], object], step: Callable[[], Awaitable[object]]) -> None:
    """Repeat ``step`` until ``condition()`` is true."""

    async def step_and_sleep(seconds: float) -> None:
        await step()
        await asyncio.sleep(seconds)

    await until(condition, interval_s=0.02, sleep=step_and_sleep)


class BridgeScenario:
    """A broker, a node with bridges to it, and the checks that all brokers share."""

    def __init__(self, case: SynchronousTestCase, kind: str, **more: list[dict[str, Any]]) -> None:
        self.case = case
        self.kind = kind
        self.broker: BrokerProcess = BROKERS[kind]()
        case.addCleanup(self.broker.close)
        self.broker.start()
        self.outside: Outside = OUTSIDES[kind](self.broker)
        case.addCleanup(self.outside.close)
        self.outside.make("orders", "mail", "loop", read=False)
        self.outside.make("dead", "chat", "jobs", "user-up", "group-down")
        self.node = NodeProcess(self._config(more))
        case.addCleanup(self.node.close)
        self.client: Client

    def _config(self, more: dict[str, list[dict[str, Any]]]) -> dict[str, Any]:
        patient = {"timeout_s": 30}
        sources = [
            {"name": "orders", "topic": "orders", "channel": "orders.{json.shop}", "dead_topic": "dead"},
            {"name": "mail", "topic": "mail", "user": "{header.to}", "route": "mail"},
            *more.get("sources", ()),
        ]
        sinks = [
            {"name": "chat", "channel": "chat.*", "topic": "chat"},
            {"name": "jobs", "queue": "jobs", "transactions": self.kind == "kafka"},
            {"name": "sessions", "events": {"user_online": "user-up", "left": "group-down"}},
            *more.get("sinks", ()),
        ]
        loop = {
            "sources": [{"name": "back", "topic": "loop", "channel": "back", "own": True}],
            "sinks": [{"name": "forth", "channel": "forth", "topic": "loop"}],
        }
        wrong = {"password": "wrong", "sinks": [{"name": "wrong", "channel": "forth", "topic": "loop"}]}
        stranger = {"tls": {}, "sinks": [{"name": "stranger", "channel": "forth", "topic": "loop"}]}
        plain = {"sources": [source | FAST_RETRY for source in sources], "sinks": [sink | FAST_RETRY for sink in sinks]}
        secure = self.broker.secure_section | patient
        self.routes = {route["name"] for route in (*sources, *sinks)} | {"back", "forth"}
        self.bus = {} if self.kind == "mqtt" else {"bus": secure | {"silent_s": 300}}
        return self.bus | {
            "bridges": [self.broker.section | patient | plain, secure | loop, secure | wrong, secure | stranger],
            "channels": [{"pattern": "orders.*", "history": {"kind": "durable"}}],
        }

    def run(self, *more: Callable[[BridgeScenario], Any], edge_cases: Iterable[Callable[..., None]] = ()) -> None:
        """Run the common steps and ``more``, and then the ``edge_cases``, which have nodes of their own."""

        async def steps() -> None:
            self.client = await connect(self.node.tcp, user="ann")
            step: Callable[[BridgeScenario], Any]
            for step in (
                BridgeScenario.check_sources,
                BridgeScenario.check_sinks,
                BridgeScenario.check_tls,
                BridgeScenario.check_bus,
                *more,
                BridgeScenario.check_restart,
            ):
                await step(self)
            await self.client.close()

        self.node.start().wait_for_metrics(lambda: routes_up(self.node) == self.routes)
        try:
            asyncio.run(steps())
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.node.log}") from error
        self.case.assertEqual(self.node.stop(), 0)
        self.case.assertNotIn("Traceback", self.node.log)
        for check in edge_cases:
            check(self.case, self.broker, self.outside)

    async def put(self, topic: str, *messages: Sent) -> None:
        await asyncio.to_thread(self.outside.put, topic, messages)

    async def taken(self, topic: str, last: bytes) -> list[Sent]:
        """Wait for a message that ends with ``last``, and return all messages that the topic has received."""
        await until(lambda: any(message.value.endswith(last) for message in self.outside.taken(topic)))
        return self.outside.taken(topic)

    async def check_sources(self) -> None:
        """Records become publications or pushes, and one that cannot be converted becomes a dead letter."""
        received: list[Event] = []
        await self.client.subscribe("orders.*", received.append)
        first = Sent(b'{"shop":"a.b","n":1}', "k", {"colour": "red"}, "1")
        await self.put("orders", first, Sent(b"poison", "k", id="2"), Sent(b'{"shop":7,"n":2}', "k", id="3"))
        await until(lambda: len(received) == 2)
        self.case.assertEqual(
            [(event.name, event.value["n"]) for event in received], [("orders.a%2Eb", 1), ("orders.7", 2)]
        )
        self.case.assertEqual(received[0].metadata["colour"], "red")
        letter = (await self.taken("dead", b"poison"))[0]
        self.case.assertIn("not valid JSON", letter.headers["relay-error"])
        self.case.assertEqual(letter.headers["relay-topic"], "orders")

        await self.put("mail", Sent(b"hello", headers={"to": "bob"}))
        async with await connect(self.node.tcp, user="bob") as bob:
            await bob.subscribe("room", lambda event: None)
            await bob.consume("$inbox", received.append)
            await until(lambda: len(received) == 3)
        self.case.assertEqual((received[2].name, received[2].value), ("mail", "hello"))

    async def check_sinks(self) -> None:
        """Messages reach the broker even after it has stalled, and an oversized one does not block the others."""
        self.broker.send(signal.SIGSTOP)
        try:
            for number in range(50):
                await self.client.publish("chat.1", str(number), metadata={"mood": "good", "relay-user": "eve"})
            await self.client.enqueue("jobs", LARGE + b"y" * 8500)
            await self.client.enqueue("jobs", {"job": 1})
        finally:
            self.broker.send(signal.SIGCONT)
        chat = await self.taken("chat", b"49")
        self.case.assertEqual(
            without_repeats(message.value for message in chat), [b"%d" % number for number in range(50)]
        )
        self.case.assertEqual(chat[0].key, "" if self.kind == "mqtt" else "chat.1")
        headers = {name: chat[0].headers[name] for name in ("mood", "relay-user", "relay-name")}
        self.case.assertEqual(headers, {"mood": "good", "relay-user": "ann", "relay-name": "chat.1"})
        await self.taken("jobs", b'{"job":1}')
        await until(lambda: self.node.metrics().get(self.metric("dropped", "jobs", 'reason="refused",')) == 1)
        taken = self.outside.taken
        await until(lambda: {"ann", "bob"} <= {json.loads(message.value)["user"] for message in taken("user-up")})
        left = json.loads((await self.taken("group-down", b"}"))[0].value)
        self.case.assertEqual((left["event"], left["channel"], left["user"]), ("left", "room", "bob"))

    def metric(self, what: str, route: str, more: str = "") -> str:
        return f'relay_bridge_{what}_total{{kind="{self.kind}",{more}route="{route}"}}'

    async def check_tls(self) -> None:
        """A TLS bridge works, but not with a wrong password or an untrusted certificate."""
        received: list[Event] = []
        await self.client.subscribe("back", received.append)
        await self.client.publish("forth", "round")
        await until(lambda: received)
        await until(lambda: "sink wrong: " in self.node.log and "sink stranger: " in self.node.log)
        for route in ("wrong", "stranger"):
            self.case.assertEqual(self.node.metrics()[self.metric("delivered", route)], 0)

    async def check_bus(self) -> None:
        """A second node on the bus receives large events, answers calls, and is unlinked when it stops."""
        if not self.bus:
            return
        with contextlib.closing(NodeProcess(self.bus)) as other:
            await asyncio.to_thread(other.start)
            await until(lambda: linked(self.node) == linked(other) == 1)
            async with await connect(other.tcp, user="cat") as cat:
                self.case.assertIn("nodes-by-bus", cat.welcome.features)
                received: list[Event] = []
                await cat.subscribe("news", received.append)
                await cat.register("double", lambda pull: pull.value * 2)
                await self.wait_for_interest_of(cat, received)
                await self.client.publish("news", LARGE)
                await until(lambda: received[-1].value == LARGE)
                self.case.assertEqual((await self.client.pull("double", 21, timeout_s=60)).value, 42)
        await until(lambda: linked(self.node) == 0)

    async def wait_for_interest_of(self, other: Client, received: list[Event]) -> None:
        """Wait until this node knows the subscriptions and procedures of ``other``, which precede its next event."""
        back: list[Event] = []
        await self.client.subscribe("echo", back.append)
        await repeat_until(lambda: back, lambda: other.publish("echo", ""))
        await repeat_until(lambda: received, lambda: self.client.publish("news", ""))

    async def check_restart(self) -> None:
        """Messages that are pending at shutdown are sent after the restart, and a source resumes at its position."""
        self.broker.send(signal.SIGSTOP)
        try:
            await self.client.publish("chat.1", "kept")
            await self.client.close()
            self.case.assertEqual(await asyncio.to_thread(self.node.stop), 0)
        finally:
            self.broker.send(signal.SIGCONT)
        await self.put("orders", Sent(b'{"shop":7,"n":3}', "k", id="4"))
        self.node.config["bridges"] = self.node.config["bridges"][:1]
        await asyncio.to_thread(self.node.start)
        self.client = await connect(self.node.tcp)
        await self.taken("chat", b"kept")
        await until(lambda: self.node.metrics()[self.metric("delivered", "orders")] >= 1)
        for _ in range(6000):
            stored = [event.value["n"] for event in (await self.client.history("orders.7")).events]
            if 3 in stored:
                break
            await asyncio.sleep(0.01)
        self.case.assertEqual(stored, [2, 3])


async def check_rebalance(scenario: BridgeScenario) -> None:
    """relay receives every record when another consumer takes partitions and leaves without committing."""
    import confluent_kafka

    received: list[Event] = []
    await scenario.client.subscribe("orders.many", received.append)
    settings = {"group.id": "relay-orders", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    rival = confluent_kafka.Consumer(scenario.outside.settings | settings)  # type: ignore[attr-defined]  # Kafka's
    with contextlib.closing(rival):
        rival.subscribe(["orders"])
        await until(lambda: [rival.poll(0), rival.assignment()][1])
        await scenario.put("orders", *(Sent(b'{"shop":"many","n":%d}' % number, str(number)) for number in range(30)))
    await until(lambda: len(received) >= 30)
    scenario.case.assertEqual(sorted(event.value["n"] for event in received), list(range(30)))


async def check_late_topic(scenario: BridgeScenario) -> None:
    """A message for a missing topic waits for it, without blocking other topics."""
    await scenario.client.publish("to.late", "first", metadata={"to": "late"})
    await scenario.client.publish("to.chat", "second", metadata={"to": "chat"})
    await scenario.taken("chat", b"second")
    await until(lambda: "a message for 'late' waits" in scenario.node.log)
    await asyncio.to_thread(scenario.outside.make, "late")
    await scenario.taken("late", b"first")


async def check_exchanges(scenario: BridgeScenario) -> None:
    """Channels are sent to an exchange by name, and received from it by wildcard."""
    received: list[Event] = []
    await scenario.client.subscribe("from.**", received.append)
    await scenario.client.publish("news.sport", "goal")
    await until(lambda: received)
    scenario.case.assertEqual((received[0].name, received[0].value), ("from.news.sport", "goal"))


async def check_denied_subject(scenario: BridgeScenario) -> None:
    """A forbidden subject does not block other subjects."""
    await scenario.client.publish("denied.x", "no")
    await until(lambda: "may not publish there" in scenario.node.log)
    scenario.case.assertIn("denied", routes_up(scenario.node))


async def check_both_directions(scenario: BridgeScenario) -> None:
    """Bridging the same topics in both directions causes no duplicates."""
    received: list[Event] = []
    await asyncio.to_thread(scenario.outside.make, "home/lamp")
    await scenario.client.subscribe("home.**", received.append)
    await scenario.put("home/lamp", Sent(b"on", id="a"))
    await until(lambda: received)
    await scenario.client.publish("home.lamp", "off")
    await scenario.taken("home/lamp", b"off")
    await scenario.put("home/lamp", Sent(b"end", id="b"))
    await until(lambda: received[-1].value == "end")
    scenario.case.assertEqual(
        [(event.name, event.value) for event in received], [("home.lamp", v) for v in ("on", "off", "end")]
    )
    scenario.case.assertEqual(
        [message.value for message in await scenario.taken("home/lamp", b"end")], [b"on", b"off", b"end"]
    )


async def check_unusual_properties(scenario: BridgeScenario) -> None:
    """A message whose properties the client library refuses to decode holds up no later one."""
    received: list[Event] = []
    await scenario.client.subscribe("orders.unusual", received.append)
    with_mark = {codec.USER_PROPERTY: [("note", "\ufeffpasted")]}
    with MqttSocket(scenario.outside.port, "unusual", V5) as device:
        for number, properties in enumerate((with_mark, {codec.PAYLOAD_FORMAT: 2}, {}), 1):
            body = b'{"shop":"unusual","n":%d}' % number
            device.request(publish("orders", body, 1, number, level=V5, properties=properties))

    await until(lambda: len(received) == 2)
    notes = [(event.value["n"], event.metadata.get("note")) for event in received]
    scenario.case.assertEqual(notes, [(1, "\ufeffpasted"), (3, None)])
    letter = (await scenario.taken("dead", b'"n":2}'))[-1]
    scenario.case.assertIn("its properties cannot be read", letter.headers["relay-error"])


BY_HEADER = {"name": "routed", "channel": "to.*", "topic": "{header.to}"}
ROUND_TRIP_ROUTES: dict[str, list[dict[str, Any]]] = {
    "sources": [{"name": "from", "topic": "news.*", "channel": "from.{topic}", "own": True}],
    "sinks": [{"name": "news", "channel": "news.*"}],
}


def round_trip_routes(**more: object) -> dict[str, list[dict[str, Any]]]:
    """Return the routes for ``check_exchanges``, extended by ``more``, and the one for ``check_late_topic``."""
    extended = {name: [route | more for route in routes] for name, routes in ROUND_TRIP_ROUTES.items()}
    extended["sinks"].append(dict(BY_HEADER))
    return extended


class BrokerTests(SynchronousTestCase):
    def test_kafka_bridge_works(self):
        edge_cases = (edge.kafka_rejected_batches, edge.kafka_waiting_source, edge.recreated_topic)
        BridgeScenario(self, "kafka", sinks=[BY_HEADER]).run(check_late_topic, check_rebalance, edge_cases=edge_cases)

    def test_nats_bridge_works(self):
        routes = round_trip_routes(jetstream=False)
        routes["sinks"].append({"name": "denied", "channel": "denied.*"})
        edge_cases = (edge.nats_existing_consumer, edge.nats_unanswered_subjects, edge.recreated_topic)
        BridgeScenario(self, "nats", **routes).run(
            check_late_topic, check_exchanges, check_denied_subject, edge_cases=edge_cases
        )

    def test_nats_login_with_credentials_file(self):
        """A node logs in with a user JWT, to a server that expects the TLS handshake first."""
        with contextlib.closing(NatsProcess()) as broker:
            file = broker.folder / "user.creds"
            files = f'cert_file: "{broker.certificate}", key_file: "{broker.key}"'
            broker.more = f"{operator_settings(file)}\ntls {{{files}, handshake_first: true, timeout: 60}}"
            self.assert_round_trip(broker, credentials=str(file), tls={"ca": broker.certificate, "first": True})

    def test_nats_login_with_nkey(self):
        keys = new_keys()
        users = f"authorization {{timeout: 60, users: [{{nkey: {keys.public_key.decode()}}}]}}"
        with contextlib.closing(NatsProcess(users)) as broker:
            (file := broker.folder / "user.nk").write_bytes(keys.seed)
            self.assert_round_trip(broker, credentials=str(file))

    def assert_round_trip(self, broker, **settings):
        routes = {
            name: [route | {"jetstream": False} for route in originals] for name, originals in ROUND_TRIP_ROUTES.items()
        }
        with edge.connected(edge.bridge(broker.start(), **routes, **settings)) as node:
            edge.send(node, "publish", [("news.a", "round", {})])
            node.wait_for_metrics(lambda: edge.metric(node, "delivered_total", "from") == 1)

    def test_rabbitmq_bridge_works(self):
        edge_cases = (edge.rabbitmq_late_dead_topic, edge.rabbitmq_own_queues, edge.rabbitmq_denials_and_alarms)
        BridgeScenario(self, "rabbitmq", **round_trip_routes(exchange="amq.topic")).run(
            check_late_topic, check_exchanges, edge_cases=edge_cases
        )

    def test_mosquitto_bridge_works(self):
        sources = [{"name": "home-in", "topic": "home/#", "channel": "{topic}"}]
        scenario = BridgeScenario(self, "mqtt", sources=sources, sinks=[{"name": "home-out", "channel": "home.**"}])
        edge_cases = (edge.mqtt_fatal_message, edge.mqtt_changed_subscription, edge.mqtt_nodes_leave)
        scenario.run(check_both_directions, check_unusual_properties, edge_cases=edge_cases)

    def test_bridge_covers_all_workers(self):
        with contextlib.closing(BROKERS["nats"]()) as broker:
            routes = {
                name: [route | {"jetstream": False} for route in originals]
                for name, originals in ROUND_TRIP_ROUTES.items()
            }
            config = {"workers": 2, "bridges": [broker.start().section | {"timeout_s": 60} | routes]}

            async def steps() -> None:
                received: list[list[Event]] = [[] for _ in range(12)]
                clients = [await connect(node.tcp) for _ in received]
                for client, events in zip(clients, received, strict=True):
                    await client.subscribe("from.**", events.append)
                # Wait until the source is subscribed, and worker 0 knows every subscriber.
                await repeat_until(lambda: all(received), lambda: clients[0].publish("news.a", ""))
                for number, client in enumerate(clients):
                    await client.publish("news.a", str(number))
                await until(
                    lambda: all(len({event.value for event in events if event.value}) == 12 for events in received)
                )
                for client in clients:
                    await client.close()

            with running(config) as node:
                asyncio.run(steps())

    def test_unreachable_kafka_leaks_no_threads(self):
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.1", 0))
            section = {"kind": "kafka", "servers": [f"127.0.0.1:{deaf.getsockname()[1]}"]}
            sink = {"name": "out", "channel": "out", "retry_s_min": 0.01, "retry_s_max": 0.01}
            with running({"bridges": [section | {"sinks": [sink]}]}) as node:
                node.wait_until(lambda: node.metrics()['relay_bridge_failures_total{kind="kafka",route="out"}'] >= 10)
                self.assertLess(len(os.listdir(f"/proc/{node.pid}/task")), 25)  # a leak would add 3 per attempt
                self.assertIn("Connection refused", node.log)
