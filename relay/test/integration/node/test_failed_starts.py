"""Whichever service fails to start, the node stops the others without an error."""

import socket

import msgspec
from twisted.internet import reactor
from twisted.internet.defer import ensureDeferred
from twisted.trial.unittest import TestCase

from relay.config import Config
from relay.errors import ConfigError
from relay.node.assembly import service_classes
from relay.service import RelayService
from relay.test.support.servers.redis_process import RedisProcess

SECRET = "a secret that is long enough for every use"


def refuse_to_start(service):
    raise ConfigError("it does not start")


class FailedStartTests(TestCase):
    def setUp(self):
        silent_server = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.silent_address = f"127.0.0.1:{silent_server.getsockname()[1]}"
        # This search precedes the services, and would wait for the other nodes at each start.
        self.patch(RelayService, "_reject_incompatible_nodes", lambda node, deployment: None)

    def configure(self, settings):
        common = {
            "data": self.mktemp(),
            "listeners": [{"address": "tcp:0:interface=127.0.0.1", "protocols": ["relay"]}],
            "webhooks": [{"name": "events", "url": f"http://{self.silent_address}/", "secret": SECRET}],
            "channels": [{"pattern": "log", "history": {"kind": "durable"}}],
            "timing": {"unready_s": 0},
        }
        return msgspec.convert(common | settings, Config)

    async def fail_each_service(self, **settings):
        errors = {}
        for service_class in service_classes(self.configure(settings)):
            patch = self.patch(service_class, "startService", refuse_to_start)
            node = RelayService(self.configure(settings), reactor)
            self.assertRaisesRegex(ConfigError, "it does not start", node.startService)
            await node.stopService()
            patch.restore()
            errors[service_class.__name__] = [failure.getTraceback() for failure in self.flushLoggedErrors()]
        self.assertEqual({name: found for name, found in errors.items() if found}, {})

    def test_single_node(self):
        return ensureDeferred(self.fail_each_service())

    def test_cluster(self):
        peers = [{"node": node, "address": f"tcp:{self.silent_address}"} for node in (1, 2, 3)]
        cluster = {"node": 1, "listen": "tcp:0:interface=127.0.0.1", "peers": peers, "secret": SECRET}
        return ensureDeferred(self.fail_each_service(cluster=cluster))

    def test_redis(self):
        server = RedisProcess()
        self.addCleanup(server.close)
        server.start()
        settings = {"redis": {"address": server.address}, "store": {"kind": "redis"}}
        return ensureDeferred(self.fail_each_service(**settings))
