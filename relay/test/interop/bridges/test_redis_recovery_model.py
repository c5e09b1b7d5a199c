"""Runs the recovery model on histories in a real Redis and in a Redis Cluster."""

import os

from hypothesis import settings
from hypothesis.stateful import rule, run_state_machine_as_test
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.threads import blockingCallFromThread, deferToThread
from zope.interface import implementer

from relay.config import LastValues
from relay.interfaces import ISharedHistory
from relay.redis.history import RedisHistory
from relay.redis.state.last_values import RedisLastValues
from relay.redis.state.retaining_history import RetainingHistory
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.models.recovery_model import SETTINGS, RecoveryMachine
from relay.test.support.servers.redis_cluster import RedisClusterProcesses

IDLE_MS = 1_000_000


@implementer(ISharedHistory)
class BlockingHistory:
    """Lets the model, which runs in a thread of its own, use a history in the reactor."""

    def __init__(self, history):
        self._history = history

    def _call(self, method, *arguments):
        def start():
            result = Deferred()
            method(*arguments, result.callback)
            return result

        return blockingCallFromThread(reactor, start)

    def append(self, batch, done):
        done(self._call(self._history.append, batch))

    def read(self, query, done):
        done(self._call(self._history.read, query))

    def purge(self, realm, channel, done):
        done(self._call(self._history.purge, realm, channel))


class RedisMachine(RecoveryMachine):
    def __init__(self, client, servers, keeps_last_values=False):
        super().__init__()
        self.servers = servers
        self.start_core("durable")
        self.prefix = os.urandom(4).hex()
        history = RedisHistory(client, self.prefix, IDLE_MS, self.now_ms, os.urandom)
        if keeps_last_values:
            history = RetainingHistory(history, RedisLastValues(client, self.prefix, LastValues, self.now_ms))
        self.history = BlockingHistory(history)
        self.core.durable = self.history

    @rule()
    def evict_publications(self):
        for server in self.servers:
            for key in server.call("KEYS", f"{self.prefix}:*room?s"):
                server.call("DEL", key)
        self.trimmed = len(self.bodies)

    @rule()
    def lose_all_data(self):
        for server in self.servers:
            server.call("FLUSHALL")
        self.replace_history([], 0)


class RestartingMachine(RedisMachine):
    def __init__(self, client, server, crash, keeps_last_values):
        super().__init__(client, [server], keeps_last_values)
        self.server = server
        self.crash = crash
        self.back_up()

    @rule()
    def back_up(self):
        self.server.call("SAVE")
        self.backed_up = list(self.bodies), self.trimmed

    @rule()
    def restore_backup(self):
        blockingCallFromThread(reactor, self.crash)
        self.replace_history(*self.backed_up)


class RecoveryModelTests(RedisTestCase):
    def run_model(self, create_machine):
        return deferToThread(run_state_machine_as_test, create_machine, settings=settings(SETTINGS, max_examples=6))

    async def run_on_one_server(self, keeps_last_values):
        server = self.server()
        client = await self.connected(server.address)
        await self.run_model(
            lambda: RestartingMachine(client, server, lambda: self.crash(server, client), keeps_last_values)
        )

    async def test_redis_history(self):
        await self.run_on_one_server(keeps_last_values=False)

    async def test_redis_store(self):
        await self.run_on_one_server(keeps_last_values=True)

    async def test_redis_cluster(self):
        cluster = RedisClusterProcesses(replicas=False)
        self.addCleanup(cluster.close)
        cluster.start()
        client = await self.connected(cluster.servers[0].address)
        await self.run_model(lambda: RedisMachine(client, cluster.servers))
