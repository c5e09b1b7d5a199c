"""A subscriber misses nothing around the reply to its subscription, in every protocol and client.

A stored MQTT session on a busy durable topic makes the node hold replies back until it has written that session. With
Redis, a reply also waits for the other nodes, while events are already on their way.
"""

import contextlib
import functools
import itertools
import json
import queue
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES, driver_command
from relay.test.interop.client.behaviour.harness import SECRET, sign
from relay.test.support.access.clients import (
    HOST,
    CentrifugeClient,
    Client,
    Delivery,
    EventStreamClient,
    Login,
    MajulaClient,
    MqttClient,
    RelayClient,
    TeleportClient,
    WampClient,
)
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port

ROUNDS = 12
EVENTS_PER_ROUND = 3
PAUSE_S = 0.002
SETTINGS = {
    "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]},
    "majula": {"node": "relay"},
    "channels": [{"pattern": "kept.*", "history": {"kind": "durable"}}],
    "timing": {"heartbeat_s": 3600, "drain_s": 0},
}
LOGIN = Login("ann", token=sign("ann", lifetime_s=86_400))
numbers = itertools.count(1)


def texts_of(client):
    return [delivery.text for delivery in client.deliveries if delivery.kind == "message"]


class NativeClient(RelayClient):
    def subscribe_with_last_value(self, name):
        return self._is_allowed("subscribe", name, {"retained": True})

    def retain(self, channel, text):
        return self._is_allowed("publish", channel, {"text": text}, flags=["retained"])


class RecoveringCentrifugeClient(CentrifugeClient):
    """Recovers the newest publications. Its reply waits for the history, and further events pile up meanwhile."""

    def subscribe(self, name):
        channel = name.replace(".", ":")
        self._send({"id": next(self._ids), "history": {"channel": channel}})
        top = self._next_reply().get("history", {})
        position = {"offset": max(0, top.get("offset", 0) - EVENTS_PER_ROUND), "epoch": top.get("epoch", "")}
        return self._is_allowed("subscribe", name, recover=True, **position)


class CleanMqttClient(MqttClient):
    """Its session is not stored, because the property that would ask for that becomes a limit on packets."""

    SESSION_EXPIRY = 0x27


PROTOCOLS = (
    NativeClient,
    CleanMqttClient,
    WampClient,
    CentrifugeClient,
    RecoveringCentrifugeClient,
    TeleportClient,
    EventStreamClient,
    MajulaClient,
    MqttClient,
)


class LibraryClient(Client):
    """One of relay's own clients, in a driver that is shared by all rounds."""

    def __init__(self, name, driver):
        super().__init__(name)
        self._driver = driver

    def log_in(self, node, login):
        timeout_ms = int(TIMEOUT_S * 1000)
        self._request("connect", url=node.websocket, token=login.token, device=self.name, timeout_ms=timeout_ms)
        self._cleanup.callback(self._request, "close", value="")

    def subscribe(self, name, replay=""):
        return self._request("subscribe", name=name, replay=replay)

    def _request(self, op, **arguments):
        self._driver.send(app=self.name, id=next(self._ids), op=op, **arguments)
        reply = self._next_reply()
        assert "error" not in reply, reply
        return True

    def _read(self, timeout_s):
        try:
            return self._driver.lines.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError from None

    def _decode(self, line):
        if line["app"] != self.name:
            return
        if "id" in line:
            self._replies.append(line)
        elif line["event"] == "event":
            self.deliveries.append(Delivery("message", "", line["value"]["text"]))


class Driver:
    def __init__(self, language):
        command = driver_command(language, CURRENT_SOURCES)
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.lines = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self):
        for line in self._process.stdout:
            self.lines.put(json.loads(line))

    def send(self, **command):
        print(json.dumps(command), file=self._process.stdin, flush=True)

    def close(self):
        self._process.kill()
        self._reader.join()
        self._process.communicate()


class RepliesTestsMixin:
    def setUp(self):
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.nodes = self.create_nodes()
        for node in self.nodes:
            self.stack.callback(node.close)
            node.teleport = self.add_listener(node, "teleport", teleport={"version": 7, "auth": True})
            public = node.folder / "public"
            public.mkdir()
            node.majula = self.add_listener(node, "majula", "http", http={"files": str(public)})
            node.start()
        self.node = self.nodes[0]

        self.libraries = {}
        for language in ("python", "javascript", "go"):
            driver = Driver(language)
            self.stack.callback(driver.close)
            self.libraries[language] = functools.partial(LibraryClient, driver=driver)

        self.pool = self.stack.enter_context(ThreadPoolExecutor())
        self.is_finished = threading.Event()
        self.stack.callback(self.is_finished.set)
        self.begun = {}

    def add_listener(self, node, *protocols, **settings):
        port = free_port()
        listener = {"name": protocols[0], "address": f"{HOST}:{port}", "protocols": protocols, **settings}
        node.config["listeners"].append(listener)
        return port

    @contextlib.contextmanager
    def connected(self, create_client, node=None):
        client = create_client(f"client-{next(numbers)}")
        try:
            if not isinstance(client, EventStreamClient):
                client.log_in(node or self.node, LOGIN)
            yield client
        finally:
            client.disconnect()

    def keep_publishing(self, channel):
        with self.connected(NativeClient) as publisher:
            for number in itertools.count(1):
                self.begun[channel] = number
                publisher.publish(channel, str(number))
                if self.is_finished.wait(PAUSE_S):
                    return

    def keep_archiving(self, is_subscribed):
        with self.connected(MqttClient) as archive:
            archive.subscribe("kept.pump")
            is_subscribed.set()
            while not self.is_finished.is_set():
                with contextlib.suppress(TimeoutError):
                    archive.receive(0.1)

    def subscribe(self, client, channel):
        if isinstance(client, EventStreamClient):
            return client.open(self.node, LOGIN, channel)
        return client.subscribe(channel)

    def find_loss(self, create_client, channel):
        """Subscribe to a busy channel, and return what went wrong, if anything."""
        with self.connected(create_client) as client:
            self.assertTrue(self.subscribe(client, channel))
            first_due = self.begun[channel] + 1
            if texts_of(client) and isinstance(client, (CentrifugeClient, WampClient)):
                return "an event precedes the reply, so the protocol's libraries would reject it"
            while max(map(int, texts_of(client)), default=0) < first_due + EVENTS_PER_ROUND:
                client.receive()
        received = list(map(int, texts_of(client)))
        is_whole = received[0] <= first_due and received == list(range(received[0], received[-1] + 1))
        return "" if is_whole else f"got {received} after subscribing before {first_due}"

    def test_events_follow_without_a_gap(self):
        is_archiving = threading.Event()
        loads = [self.pool.submit(self.keep_archiving, is_archiving)]
        wait_until(is_archiving.is_set)
        loads += [self.pool.submit(self.keep_publishing, channel) for channel in ("kept.pump", "kept.news", "plain")]
        wait_until(lambda: len(self.begun) == 3)

        ways = {protocol.__name__: protocol for protocol in PROTOCOLS} | self.libraries
        losses = {
            (way, channel, self.find_loss(create_client, channel))
            for way, create_client in ways.items()
            for channel in ("plain", "kept.news")
            for _ in range(ROUNDS)
        }
        self.is_finished.set()
        for load in loads:
            load.result()
        self.assertEqual(sorted(loss for loss in losses if loss[-1]), [])

    def gets_racing_value(self, create_client, subscribe, publisher, delay_s):
        """Return whether a subscriber gets a last value that is published while it subscribes."""
        channel = f"state.{next(numbers)}"
        publisher.retain(channel, "old")

        def replace_value():
            time.sleep(delay_s)
            publisher.retain(channel, "new")

        with self.connected(create_client) as client:
            replacing = self.pool.submit(replace_value)
            self.assertTrue(subscribe(client, channel))
            replacing.result()
            # A last value can follow later events, so no marker can show that it will never come.
            with contextlib.suppress(TimeoutError):
                while "new" not in texts_of(client):
                    client.receive()
        return texts_of(client)[-1:] == ["new"]

    def test_value_that_changes_meanwhile_arrives(self):
        ways = {
            "relay": (NativeClient, NativeClient.subscribe_with_last_value),
            "MQTT": (CleanMqttClient, MqttClient.subscribe),
            "WAMP": (WampClient, WampClient.subscribe),
            "WAMP, wildcard": (WampClient, lambda client, channel: client.subscribe(channel.replace("state", "*"))),
            "events": (EventStreamClient, lambda client, name: client.open(self.node, LOGIN, name, "&retained=1")),
        }
        for language, create_client in self.libraries.items():
            for replay in ("retained", "newest and retained"):
                ways[f"{language}, {replay}"] = create_client, functools.partial(LibraryClient.subscribe, replay=replay)

        with self.connected(NativeClient) as publisher:
            misses = [
                way
                for way, (create_client, subscribe) in ways.items()
                if not all(
                    self.gets_racing_value(create_client, subscribe, publisher, number * PAUSE_S / 4)
                    for number in range(ROUNDS)
                )
            ]
        self.assertEqual(misses, [])


class OneNodeTests(RepliesTestsMixin, SynchronousTestCase):
    def create_nodes(self):
        return [NodeProcess(SETTINGS)]


class RedisTests(RepliesTestsMixin, SynchronousTestCase):
    def create_nodes(self):
        redis = RedisProcess()
        self.stack.callback(redis.close)
        redis.start()
        shared = SETTINGS | {"redis": {"address": redis.address}, "store": {"kind": "redis"}}
        return [NodeProcess(shared), NodeProcess(shared)]
