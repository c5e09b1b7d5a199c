"""Tests for changing the cluster's secret with ``cluster.previous_secret``."""

import asyncio
import os
import socket
import time
from functools import partial
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.cluster.feature_level import FEATURE
from relay.cluster.links.handshake import HELLO_BYTES_MAX, NONCE_BYTES, REFUSED_SECRET, Handshake, Hello, LinkRefused
from relay.cluster.links.link import Deframer
from relay.cluster.membership.discovery import encode_announcement
from relay.cluster.membership.join_tokens import ID_BYTES, make_token, read_token
from relay.config import Config
from relay.config.cluster import MEMBERS, Cluster
from relay.errors import RelayError
from relay.interfaces.link_version import LINK_VERSION
from relay.node.checks.cluster import check_cluster
from relay.node.cluster.discovery import create_discovery_backends
from relay.test.support.fixtures.links import accept_any_hello, framed
from relay.test.support.polling import TIMEOUT_S, wait_until, when_available
from relay.test.support.servers.browsers import Loop
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import CONFIG, operate
from relay.util.ports import free_port

OLD = "the secret of the tests"
NEW = "the secret that replaces it"
SETTINGS = CONFIG | {"channels": [{"pattern": "orders", "history": {"kind": "durable", "messages_max": 100_000}}]}


def join_token(secret):
    return make_token(secret.encode(), "test", int(time.time()) + 3600, os.urandom(ID_BYTES))


def link_port(node):
    return int(node.config["cluster"]["listen"].split(":")[1])


def refusal_of(node, secret="", token=""):
    """Dial ``node`` as a new member, and return the code with which it refuses, or None."""
    key = secret.encode()
    features = (FEATURE,)
    if token:
        claims, key = read_token(token)
        features += (claims.feature,)
    to = node.config["cluster"]["node"]
    nonce = bytes(NONCE_BYTES)
    hello = Hello(LINK_VERSION, "test", MEMBERS[0], b"", 1, to, str(free_port()), (), nonce, features=features)
    handshake = Handshake(key, os.urandom(32), lambda to: hello, accept_any_hello, hello.to)
    deframer = Deframer(HELLO_BYTES_MAX)
    with socket.create_connection(("127.0.0.1", link_port(node)), TIMEOUT_S) as connection:
        reply = handshake.begin()
        while not handshake.done:
            connection.sendall(framed(reply) if reply else b"")
            data = connection.recv(HELLO_BYTES_MAX)
            assert data, "the node closed the link without a refusal"
            reply = None
            for frame in deframer.add(data):
                try:
                    reply = handshake.receive(frame)
                except LinkRefused as error:
                    return error.refusal
    return None


class Orders:
    """Publishes numbers to a durable channel and receives them, through whichever nodes are running."""

    def __init__(self, urls):
        self.acknowledged = 0
        self.received = []
        self._urls = urls

    async def start(self):
        self._publisher = await connect(*self._urls, user="shop")
        self._subscriber = await connect(*self._urls, user="warehouse")
        await when_available(partial(self._subscriber.subscribe, "orders", self._receive, since=0))
        self._publishing = asyncio.create_task(self._publish())

    def _receive(self, event):
        self.received.append(event.value)

    async def _publish(self):
        while True:
            number = self.acknowledged
            try:
                await self._publisher.publish("orders", number, idempotency_key=str(number))
                self.acknowledged += 1
            except RelayError as error:
                if not error.temporary and error.outcome != "unknown":
                    raise
            await asyncio.sleep(0.02)

    def wait_for_more(self):
        expected = self.acknowledged + 2
        wait_until(lambda: len(self.received) >= expected or self._publishing.done(), "more orders")
        if self._publishing.done():
            self._publishing.result()

    async def stop(self):
        self._publishing.cancel()
        await self._publisher.close()
        await self._subscriber.close()


class SettingTests(SynchronousTestCase):
    def member(self, **secrets):
        return Cluster(find=("multicast",), listen="tcp:0:interface=127.0.0.1", **secrets)

    def problems(self, **secrets):
        return [line for line in check_cluster(Config(cluster=self.member(**secrets))) if "previous_secret" in line]

    def test_previous_secret_needs_a_secret(self):
        self.assertEqual(self.problems(secret=NEW, previous_secret=OLD), [])
        self.assertIn("only together with cluster.secret", self.problems(previous_secret=OLD)[0])

    def test_weak_previous_secret_is_rejected(self):
        self.assertIn("at least", self.problems(secret=NEW, previous_secret="short")[0])

    def test_multicast_finds_nodes_with_either_secret(self):
        section = self.member(secret=NEW, previous_secret=OLD)
        reactor = SimpleNamespace(seconds=lambda: 0.0, listenMulticast=lambda *arguments, **options: None)
        found = []
        for backend in create_discovery_backends(SimpleNamespace(reactor=reactor), section):
            backend.start(0, found.extend)
            for port, secret in enumerate((NEW, OLD, "another cluster's secret"), 1):
                backend.datagramReceived(encode_announcement(secret.encode(), section.name, port), ("host", 0))
        self.assertEqual(sorted(found), ["host:1", "host:2"])


class SecretChangeTests(SynchronousTestCase):
    def setUp(self):
        cluster = ClusterProcesses(3, **SETTINGS)
        self.addCleanup(cluster.close)
        self.voters = list(cluster.nodes.values())
        for node in self.voters:
            node.config["cluster"]["members"] = {"forget_s": 1}
            node.start()
        asyncio.run(cluster.founded("orders"))

        self.loop = Loop()
        self.addCleanup(self.loop.close)
        self.orders = Orders([node.tcp for node in self.voters])
        self.loop.run(self.orders.start())
        self.addCleanup(lambda: self.loop.run(self.orders.stop()))

    def start_member(self, **credentials):
        """Start a non-voting member that knows only the last voter, and return it with its number."""
        find = [f"127.0.0.1:{link_port(self.voters[-1])}"]
        section = {"name": "test", "find": find, "listen": "tcp:0:interface=127.0.0.1", "look_s": 0.2}
        member = NodeProcess({"cluster": section | credentials, **SETTINGS})
        self.addCleanup(member.close)
        member.start()
        return member, operate(member, "cluster.show", {})["nodes"][0]["node"]

    def wait_until_linked(self, *numbers):
        """Wait until every voter has links with exactly these nodes."""

        def linked():
            views = [operate(node, "cluster.show", {})["nodes"] for node in self.voters]
            return [{peer["node"] for peer in view if peer["up"] and not peer["via"]} for view in views]

        wait_until(lambda: linked() == [set(numbers)] * 3, linked, interval_s=0.1)

    def restart(self, node, **secrets):
        self.assertEqual(node.stop(), 0)
        self.orders.wait_for_more()  # The other two have a majority, whichever secrets they have.
        node.config["cluster"] |= secrets
        node.start()

    def test_rolling_change_loses_nothing_and_shuts_out_the_old_secret(self):
        """The steps share one test, because each builds on the restarts before it."""
        old_token = join_token(OLD)
        login = operate(self.voters[0], "login", {})["key"]
        early_member, number = self.start_member(secret=NEW, previous_secret=OLD)
        self.wait_until_linked("1", "2", "3", number)
        early_member.stop()
        _, token_holder = self.start_member(token=old_token)
        self.assertEqual(refusal_of(self.voters[0], secret=NEW), REFUSED_SECRET)

        for node in self.voters:
            self.restart(node, secret=NEW, previous_secret=OLD)
            self.wait_until_linked("1", "2", "3", token_holder)
        self.assertEqual(refusal_of(self.voters[0], secret="neither of the two secrets"), REFUSED_SECRET)

        for node in self.voters:
            self.restart(node, previous_secret="")
            wait_until(lambda node=node: operate(node, "cluster.status", {})["answered"] >= 3, interval_s=0.1)
        self.wait_until_linked("1", "2", "3")

        for node in self.voters:
            self.assertEqual(refusal_of(node, secret=OLD), REFUSED_SECRET)
            self.assertEqual(refusal_of(node, token=old_token), REFUSED_SECRET)
            self.assertIsNone(refusal_of(node, token=join_token(NEW)))
            self.assertEqual(operate(node, "cluster.show", {}, login)["name"], "test")

        self.orders.wait_for_more()
        received = list(self.orders.received)
        self.assertEqual(received, list(range(len(received))))
