"""Replaces a Redis primary whose host has stopped answering, by pointing its name to the promoted replica."""

import json
import signal
import socket
import time
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults.private_hosts import PrivateHosts
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.recording_server import unanswered_ports
from relay.test.support.servers.redis_process import RedisProcess
from relay.testing._process import responds_ok

BACKLOG = 32
ATTEMPTS_MIN = 6
"""Each node has at least three connections."""
RECOVERY_S_MAX = 15
"""An idle machine needs less than 6 s. With Twisted's own timeout for connecting, it would be almost 30 s."""


class VanishedPrimaryTests(SynchronousTestCase):
    def started(self, server):
        self.addCleanup(server.close)
        self.addCleanup(server.kill)
        return server.start()

    def client_of(self, node):
        connection = socket.create_connection(("127.0.0.1", node.stream), 60)
        self.addCleanup(connection.close)
        self.request(connection, kind="hello", body={})
        return connection

    def request(self, connection, **frame):
        self.send(connection, **frame)
        connection.recv(65_536)

    def send(self, connection, **frame):
        connection.sendall(json.dumps(frame).encode() + b"\n")

    def delivers(self, publisher, subscriber, text):
        self.send(publisher, kind="publish", name="news", body=text)
        self.send(subscriber, kind="ping")
        try:
            return text.encode() in subscriber.recv(65_536, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False

    def test_delivery_between_nodes_resumes_soon_after_the_failover(self):
        require("procfs")
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        hosts = PrivateHosts(directory)
        hosts.point({"shop_redis": "127.0.0.1"})
        primary = self.started(RedisProcess("--tcp-backlog", str(BACKLOG)))
        replica = self.started(RedisProcess())
        replica.follow(primary)

        config = {"store": {"kind": "redis"}, "redis": {"address": f"redis://shop_redis:{primary.port}"}}
        nodes = [NodeProcess(config), NodeProcess(config)]
        for node in nodes:
            node.inside = hosts.inside
            self.started(node)
            node.wait_until(lambda node=node: responds_ok(node.web, "/readyz"))
        publisher, subscriber = map(self.client_of, nodes)
        self.request(subscriber, kind="subscribe", seq=1, name="news")
        subscriber.setblocking(False)
        wait_until(lambda: self.delivers(publisher, subscriber, "before"), "a first delivery", interval_s=0.1)

        # A frozen server leaves its connections open. Once its queue is full, the kernel drops further attempts.
        primary.send(signal.SIGSTOP)
        for _ in range(BACKLOG + 1):
            filler = socket.create_connection(("127.0.0.1", primary.port), 60)
            self.addCleanup(filler.close)
        wait_until(lambda: unanswered_ports("127.0.0.1").count(primary.port) >= ATTEMPTS_MIN, "attempts to reconnect")

        replica.call("REPLICAOF", "NO", "ONE")
        replica.call("CONFIG", "SET", "bind", "127.0.0.3", "port", primary.port)
        hosts.point({"shop_redis": "127.0.0.3"})
        failed_over_at = time.monotonic()
        wait_until(lambda: self.delivers(publisher, subscriber, "after"), "delivery to resume", interval_s=0.1)
        self.assertLess(time.monotonic() - failed_over_at, RECOVERY_S_MAX)
