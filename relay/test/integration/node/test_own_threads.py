"""A node's storage, parsing and name resolution depend neither on the application's threads nor on each other."""

import socket
import threading

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.endpoints import connectProtocol
from twisted.internet.protocol import Protocol
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import TestCase

from relay.client.options import ClientOptions
from relay.client.tx import TwistedRuntime
from relay.config import Config, Listener, Timing
from relay.config._server_address import ServerAddress
from relay.config.auth import Auth
from relay.service import RelayService
from relay.util import threads
from relay.util.dialer import dialer_for
from relay.util.name_resolution import resolver_for

TIMEOUT_S = 60


def own_threads():
    return [thread for pool in threads.SHARED_POOLS for thread in pool.threads if thread.is_alive()]


async def until(condition):
    while not condition():
        await deferLater(reactor, 0.01)


class OwnThreadTests(TestCase):
    timeout = TIMEOUT_S

    async def setUp(self):
        self.resolver = reactor.nameResolver
        config = Config(
            data=self.mktemp(),
            listeners=(Listener(name="clients", address="tcp:0:interface=127.0.0.1"),),
            auth=Auth(allow_anonymous=True),
            timing=Timing(unready_s=0),
        )
        self.service = RelayService(config, reactor)
        self.addCleanup(self.service.stopService)
        self.service.startService()
        self.client = await self.service.connect()
        self.released = threading.Event()
        self.addCleanup(self.released.set)

    def block(self):
        self.released.wait(2 * TIMEOUT_S)

    def fill(self, pool):
        """Occupy every thread of ``pool``, and leave one more call waiting."""
        return gatherResults([pool.run(reactor, self.block) for _ in range(pool.max + 1)])

    async def store(self):
        await self.client.keys.put("colour", "blue")

    async def parse(self):
        await self.client.config.put("prices", "tea: 2", format="yaml")

    async def dial(self):
        port = self.service.listener("clients").port()
        protocol = await connectProtocol(dialer_for(reactor, ServerAddress("localhost", port)), Protocol())
        protocol.transport.abortConnection()

    def resolve(self, host):
        return TwistedRuntime(reactor, ClientOptions(), _keeps_clock=True).resolve(host)

    async def assert_still_blocked(self, blocked):
        self.assertNoResult(blocked)
        self.released.set()
        await blocked

    async def test_full_pool_of_the_application_delays_nothing(self):
        blocked = gatherResults([deferToThread(self.block) for _ in range(reactor.getThreadPool().max)])
        await self.store()
        await self.parse()
        await self.dial()
        self.assertIn("127.0.0.1", await self.resolve("localhost"))
        await self.assert_still_blocked(blocked)

    async def test_other_pools_do_not_delay_storage(self):
        blocked = gatherResults([self.fill(pool) for pool in threads.SHARED_POOLS if pool is not threads.KEY_WRITES])
        await self.store()
        await self.assert_still_blocked(blocked)

    async def test_one_slow_name_does_not_delay_others(self):
        def getaddrinfo(host, *arguments):
            if host == "slow.test":
                self.block()
            return socket.getaddrinfo("127.0.0.1", *arguments)

        self.patch(self.resolver, "_getaddrinfo", getaddrinfo)
        lookups = [Deferred.fromCoroutine(self.resolve("slow.test")) for _ in range(threads.LOOKUPS.max + 1)]
        await self.resolve("quick.test")
        await self.assert_still_blocked(gatherResults(lookups))

    async def test_full_pool_is_a_problem_while_work_waits(self):
        self.patch(threads, "FULL_AFTER_S", 0.05)
        blocked = self.fill(threads.LOOKUPS)
        await until(self.service.parts.problems)
        (problem,) = self.service.parts.problems()
        self.assertEqual((problem.kind, problem.unready), ("threads", False))
        self.assertIn("check the DNS servers", problem.message)
        await self.assert_still_blocked(blocked)
        self.assertEqual(self.service.parts.problems(), [])

    async def test_resolver_of_the_host_is_left_in_place(self):
        await self.dial()
        self.assertIs(reactor.nameResolver, self.resolver)

    def test_installed_resolver_is_used(self):
        installed = type(self.resolver)(reactor, lambda: threads.PARSING)
        self.addCleanup(reactor.installNameResolver, reactor.installNameResolver(installed))
        self.assertIs(resolver_for(reactor), installed)

    async def test_threads_end_with_the_node(self):
        await self.parse()
        await self.dial()
        self.assertTrue(own_threads())
        await self.service.stopService()
        await until(lambda: not own_threads())
