"""The outbox on real nodes that share a Redis and read through PgBouncer, while Redis or a node is down."""

import json
import os
import signal
from contextlib import ExitStack, closing

from twisted.trial.unittest import SynchronousTestCase
from websockets.sync.client import connect

from relay.backend import Outbox
from relay.test.support.polling import wait_until
from relay.test.support.servers.pgbouncer_process import PgBouncerProcess
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.testing import RelayServer

WAIT_S = 60
CHANNELS = [{"pattern": "stored", "history": {"kind": "durable"}}, {"pattern": "**"}]


class Subscriber:
    def __init__(self, socket, token, channel):
        self._socket = socket
        socket.send(json.dumps({"kind": "hello", "body": {"token": token}}))
        self._receive("welcome")
        socket.send(json.dumps({"kind": "subscribe", "name": channel, "seq": 1}))
        self._receive("reply")

    def _receive(self, kind):
        while (frame := json.loads(self._socket.recv(WAIT_S)))["kind"] != kind:
            pass
        return frame

    def receive_until(self, last):
        values = []
        while last not in values:
            values.append(self._receive("event")["body"])
        return values


class OutageTests(SynchronousTestCase):
    def setUp(self):
        self.stack = ExitStack()
        self.addCleanup(self.stack.close)
        postgres = self.start(PostgresProcess())
        self.pooler = self.start(PgBouncerProcess(postgres))
        self.redis = self.start(RedisProcess("--appendonly", "yes"))
        self.connection = self.stack.enter_context(postgres.connect())
        self.outbox = Outbox(self.connection)
        self.outbox.create_table()

    def start(self, server):
        return self.stack.enter_context(closing(server)).start()

    def start_nodes(self, store="redis", **source):
        source = {"name": "app", "topic": "relay_outbox", "retry_s_max": 0.2, **source}
        settings = {
            "store": {"kind": store},
            "redis": {"address": self.redis.address},
            "channels": CHANNELS,
            "bridges": [{"kind": "postgres", "dsn": self.pooler.dsn, "sources": [source]}],
        }
        self.nodes = [self.start(RelayServer(settings)) for _ in range(2)]

    def subscribe(self, node):
        socket = self.stack.enter_context(connect(node.url, subprotocols=["relay.v1.json"], proxy=None))
        return Subscriber(socket, node.token("ann"), "news")

    def kill_redis(self):
        self.redis.kill()
        for node in self.nodes:
            wait_until(lambda node=node: node.backend.publish("probe", 0).unsure, "the API to mark partial results")

    def wait_for_retry(self):
        wait_until(lambda: any("waits for a retry" in node.log for node in self.nodes), "a row to be held back")

    def count_rows(self):
        return self.connection.execute("SELECT count(*) FROM relay_outbox").fetchone()[0]

    def test_rows_without_a_history_wait_for_redis(self):
        self.start_nodes()
        subscribers = [self.subscribe(node) for node in self.nodes]
        self.kill_redis()
        for number in range(20):
            self.outbox.publish("news", number)
        self.wait_for_retry()
        self.assertEqual(self.count_rows(), 20)

        self.redis.start()
        for subscriber in subscribers:
            # A link that breaks again while Redis starts may cause a repetition, but no loss.
            self.assertEqual(list(dict.fromkeys(subscriber.receive_until(19))), list(range(20)))

    def test_outbox_is_listed_as_stalled_while_its_rows_wait(self):
        def states():
            return {row["state"] for node in self.nodes for row in node.backend.request("bridge.list")["bridges"]}

        self.start_nodes()
        self.kill_redis()
        self.outbox.publish("news", 1)
        wait_until(lambda: "stalled" in states())

        self.redis.start()
        wait_until(lambda: states() == {"up"}, timeout_s=WAIT_S)

    def test_disconnect_of_centrifugo_waits_for_redis(self):
        self.start_nodes(format="centrifugo")
        self.kill_redis()
        self.connection.execute("""INSERT INTO relay_outbox (method, payload) VALUES ('disconnect', '{"user": "a"}')""")
        self.wait_for_retry()

        self.redis.start()
        wait_until(lambda: not self.count_rows(), timeout_s=WAIT_S)

    def test_logout_takes_effect_where_it_can_while_the_rest_of_its_transaction_waits(self):
        def count_sessions():
            return sum(len(node.backend.request("session.list", user="ann")["sessions"]) for node in self.nodes)

        self.start_nodes(store="sqlite", allow=["log_out"])
        for node in self.nodes:
            self.subscribe(node)
        self.kill_redis()
        with self.connection.transaction():
            self.outbox.log_out("ann")
            self.outbox.enqueue("jobs", partition=1)
        self.wait_for_retry()
        self.assertLess(count_sessions(), 2)
        self.assertEqual(self.count_rows(), 2)

        self.redis.start()
        wait_until(lambda: not self.count_rows(), timeout_s=WAIT_S)
        self.assertEqual(count_sessions(), 0)

    def test_node_that_has_stopped_is_not_unreachable(self):
        self.start_nodes(store="sqlite")
        self.nodes[1].stop()
        self.assertEqual(self.nodes[0].backend.publish("news", 1).unsure, 0)

    def test_crashed_node_does_not_mark_stored_publications(self):
        self.start_nodes()
        os.kill(self.nodes[1].pid, signal.SIGKILL)
        backend = self.nodes[0].backend
        wait_until(lambda: backend.publish("news", 1).unsure, "the node to be lost")
        self.assertEqual(backend.publish("stored", 1).unsure, 0)
