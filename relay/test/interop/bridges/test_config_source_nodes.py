"""Mirrors real etcd and Consul servers, and the directories of several nodes, into ``$config``."""

import asyncio
import base64
import contextlib
import json
import signal
import urllib.error
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import Denied, Full, NotFound
from relay.node.config_sources.directory import MARKER
from relay.test.support.polling import until, when_available
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.registry_servers import ConsulServer, EtcdServer

PROBLEM = 'relay_problems{kind="config-source"}'


class SourceNodesCase(SynchronousTestCase):
    """Each test is one story, because starting the servers takes most of the time."""

    def start(self, *servers):
        for server in servers:
            self.addCleanup(server.close)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda server: server.start(), servers))

    async def value(self, client, name):
        with contextlib.suppress(NotFound):
            return (await when_available(lambda: client.config.get(name), may_repeat=True)).value
        return None

    async def wait_for(self, client, name, value):
        async def has_value():
            return await self.value(client, name) == value

        await until(has_value, f"{name} to be {value!r}", interval_s=0.05)

    async def wait_for_problem(self, node, is_present=True):
        await until(lambda: bool(node.metrics()[PROBLEM]) == is_present, "the problem", interval_s=0.2)


class RegistryCase(SourceNodesCase):
    def run_story(self, server, *steps, **settings):
        self.server = server
        sources = [
            {"registry_prefix": "/shop", "prefix": "shop", "writable": True},
            # Its only key gets hidden, and the guard against empty sources must not be what keeps that entry.
            {"registry_prefix": "/fixed/", "prefix": "fixed", "allow_empty": True},
        ]
        registry = {
            "kind": server.kind,
            "servers": [server.address],
            "look_s": 0.1,
            "timeout_s": 1,
            "answer_bytes_max": 20_000,
        }
        self.node = NodeProcess({"config_sources": sources, "registry": registry, **settings})
        self.start(server, self.node)

        async def story():
            async with await connect(self.node.tcp) as self.client:
                for step in (
                    self.keys_are_mirrored,
                    self.changes_go_back,
                    self.outage_loses_nothing,
                    self.deletion_ends_an_excess,
                    *steps,
                ):
                    await step()

        asyncio.run(story())
        self.assertNotIn("Traceback", self.node.log)

    async def keys_are_mirrored(self):
        self.put("shop/eu/prices.yaml", b"tea: 2")
        self.put("shopping/list.json", b"1")
        self.put("fixed/motto", b"plain text")
        await self.wait_for(self.client, "shop.eu.prices", {"tea": 2})
        await self.wait_for(self.client, "fixed.motto", "plain text")
        self.assertIsNone(await self.value(self.client, "shop.ping.list"))
        with self.assertRaises(Denied):
            await self.client.config.put("fixed.motto", 1)

        self.put("shop/eu/prices.yaml", b"tea: [")
        await self.wait_for_problem(self.node)
        self.assertEqual(await self.value(self.client, "shop.eu.prices"), {"tea": 2})
        self.put("shop/eu/prices.yaml", b"tea: 3")
        await self.wait_for(self.client, "shop.eu.prices", {"tea": 3})
        await self.wait_for_problem(self.node, is_present=False)

    async def changes_go_back(self):
        await self.client.config.put("shop.tax", 19)
        await self.client.config.put("shop.eu.prices", "tea = 4", format="toml")
        await until(lambda: self.keys() == {"tax.json": b"19", "eu/prices.toml": b"tea = 4"})
        await self.client.config.delete("shop.tax")
        await until(lambda: self.keys() == {"eu/prices.toml": b"tea = 4"})

        self.put("shop/brief.json", b"1")
        await self.wait_for(self.client, "shop.brief", 1)
        self.delete("shop/brief.json")
        await self.wait_for(self.client, "shop.brief", None)

    async def outage_loses_nothing(self):
        self.server.send(signal.SIGSTOP)
        try:
            await self.wait_for_problem(self.node)
            self.assertEqual(await self.value(self.client, "fixed.motto"), "plain text")
            await self.client.config.put("shop.eu.prices", "tea = 5", format="toml")
        finally:
            self.server.send(signal.SIGCONT)
        await until(lambda: self.keys() == {"eu/prices.toml": b"tea = 5"})
        await self.wait_for_problem(self.node, is_present=False)

    async def deletion_ends_an_excess(self):
        await self.client.config.put("shop.long", "x" * 10_000, format="text")
        with self.assertRaises(Full):
            await self.client.config.put("shop.more", "x" * 10_000, format="text")
        await until(lambda: "long.txt" in self.keys())

        self.put("shop/.padding", b"x" * 120_000)  # This is no document, but uses up the reader's margin.
        self.put("shop/other.txt", b"x" * 10_000)
        await self.wait_for_problem(self.node)
        await self.client.config.delete("shop.long")
        await self.wait_for(self.client, "shop.other", "x" * 10_000)


def encoded(key):
    return base64.b64encode(key.encode()).decode()


class EtcdTests(RegistryCase):
    def test_prefixes_are_mirrored_with_workers(self):
        self.run_story(EtcdServer(), workers=2)

    def put(self, key, value):
        self.server.put(f"/{key}", value)

    def delete(self, key):
        self.server.ask("POST", "/v3/kv/deleterange", {"key": encoded(f"/{key}")})

    def keys(self):
        pairs = self.server.ask("POST", "/v3/kv/range", {"key": encoded("/shop/"), "range_end": encoded("/shop0")})
        return {
            base64.b64decode(pair["key"]).decode().removeprefix("/shop/"): base64.b64decode(pair["value"])
            for pair in pairs.get("kvs", ())
        }


class ConsulWithAcls(ConsulServer):
    """Its anonymous token may do everything until a policy says otherwise."""

    def command(self, data):
        acl = 'acl { enabled=true default_policy="allow" tokens { master="management" } }'
        return [*super().command(data), f"-hcl={acl}"]


class ConsulTests(RegistryCase):
    def test_prefixes_are_mirrored(self):
        self.run_story(ConsulWithAcls(), self.flags_are_kept, self.hidden_key_is_not_deleted)

    async def flags_are_kept(self):
        self.server.ask("PUT", "/v1/kv/shop/flagged.json?flags=42", b"1")
        await self.wait_for(self.client, "shop.flagged", 1)
        await self.client.config.put("shop.flagged", 2)
        await until(lambda: self.keys()["flagged.json"] == b"2")
        self.assertEqual(self.server.ask("GET", "/v1/kv/shop/flagged.json")[0]["Flags"], 42)

    async def hidden_key_is_not_deleted(self):
        policy = {"Name": "hide", "Rules": 'key "fixed/motto" { policy = "deny" }'}
        self.server.ask("PUT", "/v1/acl/policy?token=management", policy)
        anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002?token=management"
        self.server.ask("PUT", anonymous, {"Policies": [{"Name": "hide"}]})
        await until(lambda: "'fixed.motto' is not mirrored" in self.node.log)
        self.assertEqual(await self.value(self.client, "fixed.motto"), "plain text")

    def put(self, key, value):
        self.server.put(key, value)

    def delete(self, key):
        self.server.ask("DELETE", f"/v1/kv/{key}")

    def keys(self):
        try:
            pairs = self.server.ask("GET", "/v1/kv/shop/?recurse=true")
        except urllib.error.HTTPError as error:
            self.assertEqual(error.code, 404)
            return {}
        return {pair["Key"].removeprefix("shop/"): base64.b64decode(pair["Value"]) for pair in pairs}


class SeparateDirectoryTests(SourceNodesCase):
    """Two nodes on Redis have a writable directory each. Only the first has a read-only one too."""

    def test_node_with_another_directory_undoes_no_change(self):
        redis = RedisProcess()
        self.start(redis)
        settings = {"store": {"kind": "redis"}, "redis": {"address": redis.address}}
        self.first, self.second = (NodeProcess(settings) for _ in range(2))
        for node in (self.first, self.second):
            self.add_source(node, "shop", writable=True)
        self.add_source(self.first, "fixed")
        self.start(self.first)
        asyncio.run(self.story())

    def add_source(self, node, prefix, **settings):
        directory = node.folder / prefix
        directory.mkdir()
        (directory / "tax.json").write_text("19")
        node.config.setdefault("config_sources", []).append({"directory": str(directory), "prefix": prefix, **settings})

    async def story(self):
        async with await connect(self.first.tcp) as client:
            await self.wait_for(client, "shop.tax", 19)
            await self.wait_for(client, "fixed.tax", 19)
        self.start(self.second)
        async with await connect(self.second.tcp) as client:
            with self.assertRaises(Denied):
                await client.config.put("fixed.tax", 7)
            await client.config.put("shop.tax", 7)
            await until(lambda: json.loads((self.first.folder / "shop/tax.json").read_text()) == 7)

            self.first.stop()
            await self.wait_for_problem(self.second)
            self.assertEqual(await self.value(client, "shop.tax"), 7)

            for name in ("tax.json", MARKER):
                (self.first.folder / "shop" / name).replace(self.second.folder / "shop" / name)
            await client.config.put("shop.tax", 8)
            await until(lambda: json.loads((self.second.folder / "shop/tax.json").read_text()) == 8)
            await self.wait_for_problem(self.second, is_present=False)
