"""Tests for users whose channels and passwords are stored in a real Redis, and for Redis Sentinel."""

from __future__ import annotations

import asyncio
import json
import signal
from typing import Any
from urllib.request import ProxyHandler, build_opener

from twisted.internet import reactor
from twisted.internet.defer import inlineCallbacks
from twisted.internet.endpoints import clientFromString
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.protocol.connection import CannotConnect
from relay.errors import Unauthenticated
from relay.redis.connection import RedisCredentials
from relay.redis.sentinel import SentinelEndpoint
from relay.test.support.access.clients import Login
from relay.test.support.access.sites.clients import WampUser
from relay.test.support.polling import until_response
from relay.test.support.scenarios.redis_links import LinksTestCase
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess, sharing
from relay.test.support.settings import ALL_PERMISSIONS


class UserTests(SynchronousTestCase):
    def test_back_end_controls_logins_and_channels(self):
        users = {"auth_prefix": "cable-user-auth:", "follow_s": 0.1, "permissions": ALL_PERMISSIONS}
        auth = {"order": ["anonymous"], "anonymous": {"permissions": ALL_PERMISSIONS}}
        config = {"redis": {"users": users, "silent_s": 3.0}, "auth": auth}
        with sharing(1, config) as (self.redis, (self.node,)):
            asyncio.run(self.scenario())

    def test_user_has_the_configured_realm_role_and_permissions(self):
        users = {"auth_prefix": "auth:", "realm": "acme", "authrole": "staff", "permissions": {"subscribe": ["news"]}}
        with sharing(1, {"redis": {"users": users}}) as (redis, (node,)):
            redis.ask("SET", "auth:ann", "secret")
            ann = WampUser("ann")
            self.addCleanup(ann.disconnect)
            self.assertTrue(ann.log_in(node, Login("ann", "secret", realm="acme")))
            self.assertEqual((ann.welcome["realm"], ann.welcome["authrole"]), ("acme", "staff"))
            self.assertEqual((ann.subscribe("news"), ann.subscribe("payroll")), (True, False))

    def test_cable_api_maintains_the_hashes(self):
        """With ``write``, joining, leaving and listing use Redis, as they do in Cable."""
        redis = RedisProcess().start()
        self.addCleanup(redis.close)
        users = {"address": redis.address, "users": {"write": True}}
        node = NodeProcess({"redis": users, "api": {"this_machine": "operate"}})
        self.addCleanup(node.close)
        node.config["listeners"][0]["protocols"] = ["http", "cable"]
        node.start()

        def ask(path, **channels):
            body = json.dumps({"uid": "ann", "channels": channels}).encode() if channels else None
            with build_opener(ProxyHandler({})).open(node.page + path, body, 60) as response:
                return response.read()

        redis.ask("HSET", "cable-user-join::ann", "old", "guest")
        ask("joinChannel", new="owner")
        self.assertEqual(json.loads(ask("listChannels?uid=ann")), {"old": "guest", "new": "owner"})
        ask("leaveChannel", old="")
        self.assertEqual(redis.call("HGETALL", "cable-user-join::ann"), [b"new", b"owner"])

    async def scenario(self) -> None:
        ask = self.redis.ask
        url = self.node.tcp
        ask("SET", "cable-user-auth:ann", "secret")
        ask("HSET", "cable-user-join::ann", "room.1", "owner", "räume", "")
        for password in ("wrong", ""):
            with self.assertRaises(Unauthenticated):
                await connect(url, user="ann", password=password)
        with self.assertRaises(Unauthenticated):
            await connect(url, user="bob", password="secret")
        async with await connect(url, user="ann", password="secret") as ann, await connect(url) as other:
            self.assertEqual(sorted(ann.welcome.subscriptions), ["room.1", "räume"])
            (member,) = (await other.presence("room.1")).members
            self.assertEqual((member.user, member.role), ("ann", "owner"))
            ask("HDEL", "cable-user-join::ann", "room.1")
            ask("HSET", "cable-user-join::ann", "room.2", "guest", "$bad", "x")
            await self.wait_for_members(other, "room.2", 1)
            await self.wait_for_members(other, "room.1", 0)
            # Redis dies and loses its data. Connected users keep their channels, but nobody can log in.
            self.redis.end(signal.SIGKILL)
            await self.wait_for_members(other, "room.2", 1)
            with self.assertRaisesRegex(CannotConnect, "unavailable"):
                await connect(url, user="ann", password="secret")
            await asyncio.to_thread(self.redis.start)
            await self.wait_for_members(other, "room.2", 0)  # the memberships are gone

    async def wait_for_members(self, client: Any, channel: str, members: int) -> None:
        await until_response(lambda: client.presence(channel), lambda presence: presence.count == members)


class SentinelTests(LinksTestCase):
    @inlineCallbacks
    def test_links_recover_after_sentinel_failover(self):
        replica = RedisProcess("--replicaof", "127.0.0.1", str(self.redis.port)).start()
        self.addCleanup(replica.close)
        sentinel = RedisProcess(sentinel=True)
        self.addCleanup(sentinel.close)
        sentinel.start()
        sentinel.ask("SENTINEL", "MONITOR", "main", "127.0.0.1", str(self.redis.port), "1")
        for name, value in (("down-after-milliseconds", "300"), ("failover-timeout", "2000")):
            sentinel.ask("SENTINEL", "SET", "main", name, value)

        def endpoint(host: str, port: int) -> Any:
            return clientFromString(reactor, f"tcp:{host}:{port}")

        login = RedisCredentials()
        primary = SentinelEndpoint({"a": endpoint("127.0.0.1", sentinel.port)}, "main", endpoint, login, reactor)
        primary.start()
        self.addCleanup(primary.stop)
        (a, at_a), (_, at_b) = (self.node(number, endpoint=primary, silent_s=1.0) for number in (1, 2))
        yield self.until(lambda: at_a.up and at_b.up)
        yield self.until(lambda: b"slaves=1" in (sentinel.ask("INFO", "sentinel") or b""))
        self.redis.end(signal.SIGKILL)
        yield self.until(lambda: a.send(2, 0, b"again") and at_b.got)
        self.assertIn(b"role:master", replica.ask("INFO", "replication"))
