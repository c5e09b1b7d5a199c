"""Tests for service registries: real etcd, Consul and ZooKeeper, and a mock of Kubernetes."""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from twisted.internet.ssl import PrivateCertificate
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.registries.base import Instance, Record, ServiceCatalog, parse_instance
from relay.client.aio import connect
from relay.config import Config
from relay.config.loader.load import load
from relay.config.mesh import Mesh
from relay.config.registry import OutsideService, Registry, ServiceProcedure
from relay.errors import ConfigError, Unavailable
from relay.node.bridges.registry import catalog_for
from relay.node.bridges.remote_config import fetch_at_start
from relay.node.checks.cluster import check_mesh, check_registry
from relay.node.checks.config import check
from relay.test.support.fixtures.registry import WithServers
from relay.test.support.fixtures.tls import Authority
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import linked
from relay.test.support.servers.registry_servers import ConsulServer, EtcdServer, Server, ZooKeeperServer

FIRST = Instance("10.0.0.1:7400", zone="a", region="north")
SECOND = Instance("[2001:db8::2]:7400")
"""These addresses are only stored and read, never dialled."""


class EntryFormatTests(SynchronousTestCase):
    def test_all_entry_formats_are_read(self):
        """The formats are relay's, a bare address, gRPC's and Curator's."""
        for value, expected in (
            (b'{"address": "h:1", "weight": 0, "draining": true, "more": 1}', Instance("h:1", 0, draining=True)),
            (b"h:1", Instance("h:1")),
            (b'{"Op": 0, "Addr": "h:1", "Metadata": null}', Instance("h:1")),
            (b'{"name": "x", "address": "::1", "port": 1, "sslPort": null}', Instance("[::1]:1")),
        ):
            self.assertEqual(parse_instance(value), expected)

    def test_invalid_addresses_are_skipped(self):
        for value in (
            b"",
            b"\xff",
            b"{",
            b"h",
            b"h:0",
            b"user@h:1",
            b"h/path?:1",
            b"h\n:1",
            b'{"address": 1}',
            b'{"address": "h:1", "weight": -1}',
            b'{"address": "h", "port": 70000}',
            b'{"a":' * 100_000,
        ):
            self.assertIsNone(parse_instance(value), value[:40])

    def test_invalid_settings_are_reported(self):
        own = OutsideService(name="s", procedures=(ServiceProcedure(name="$raft.put", path="/"),))
        rpcx = OutsideService(name="s", protocol="rpcx", procedures=(ServiceProcedure(name="a", path="/Hello"),))
        for settings, part in (
            ({"kind": "etcd", "servers": ("etcd:2379",)}, "expected a URL"),
            ({"kind": "zookeeper", "servers": ("http://zk",)}, "HOST:PORT"),
            ({"kind": "kubernetes", "config_key": "a.yaml"}, "only etcd, Consul and Nacos"),
            ({"kind": "etcd", "services": (rpcx,)}, "expected /SERVICE/METHOD"),
            ({"kind": "etcd", "config_key": "a"}, "ends in"),
            ({"kind": "etcd", "username": "u"}, "needs a password"),
            ({"kind": "consul", "token": "two\nlines"}, "registry.token"),
            ({"kind": "etcd", "host": "a b"}, "registry.host"),
            ({"kind": "etcd", "services": (own,)}, "procedures[0].name"),
        ):
            (problem,) = check_registry(Config(registry=Registry(**settings)))
            self.assertIn(part, problem)
        (problem,) = check_mesh(Config(mesh=Mesh(secret="s" * 20, find=("registry",))))
        self.assertIn("needs the section registry", problem)


class RealRegistryTests(WithServers):
    def start_server(self, server: Server) -> None:
        self.server = server
        self.addCleanup(server.close)
        server.start()
        self.catalogs: list[ServiceCatalog] = []
        self.renewed: dict[ServiceCatalog, Instance] = {}

    def catalog(self, **settings: Any) -> ServiceCatalog:
        """Return a catalog whose first server is unreachable."""
        dead = self.server.address.replace(f"127.0.0.1:{self.server.port}", self.closed_port())
        defaults: dict[str, Any] = {"kind": self.server.kind, "servers": (dead, self.server.address)}
        # A ZooKeeper that starts may leave a connection unanswered, which kazoo gives up after a part of this time.
        defaults["ttl_s"] = 6 if self.server.kind == "zookeeper" else 600
        section = Registry(**{"look_s": 0.1, "timeout_s": 30.0, **defaults, **settings})
        self.catalogs.append(catalog_for(section, self.reactor))
        return self.catalogs[-1]

    async def wait_for_instances(self, catalog: ServiceCatalog, *expected: Instance) -> None:
        """Wait until the service has exactly these instances, while renewing the registrations in ``renewed``."""
        while True:
            for owner, instance in self.renewed.items():
                await self.answered(partial(owner.register, "relay", instance))
            if set(await self.answered(partial(catalog.instances, "relay", ""))) == set(expected):
                return
            await self.later(0.05)

    async def check_lifecycle(self) -> None:
        """Check registration, renewal, withdrawal, expiry, and recovery after the server restarts."""
        writer = self.catalog()
        first = self.catalog()
        second = self.catalog()
        brief = self.catalog(ttl_s=2)
        await self.wait_for_instances(first)
        self.renewed = {first: FIRST, second: SECOND}
        await self.answered(partial(self.catalog().register, "relay2", Instance("other:1")))
        await self.wait_for_instances(second, FIRST, SECOND)
        for state in ("work", "hang"):
            record = Record("a", "10.0.0.3:1", value=state.encode(), metadata={"state": state})
            await self.answered(partial(writer.register_record, "other", record))
            (stored,) = await self.answered(partial(second.records, "other"))
            self.assertEqual(stored.value.decode() or stored.metadata["state"], state)
        del self.renewed[second]
        await self.answered(second.withdraw)
        await self.wait_for_instances(second, FIRST)
        await self.answered(partial(brief.register, "relay", SECOND))
        await brief.close()
        await self.wait_for_instances(second, FIRST)
        self.server.kill()
        with self.assertRaises(Unavailable):
            await first.instances("relay", "")
        self.server.start()
        await self.wait_for_instances(second, FIRST)

    def run_all(self, *parts: Any) -> None:
        async def body() -> None:
            try:
                for part in parts:
                    await part()
            finally:
                for catalog in self.catalogs:
                    await catalog.close()

        self.drive(body)

    def test_etcd_registry_works(self):
        """Also covers authentication and the limit on the response size."""
        self.start_server(EtcdServer())

        async def check_specifics() -> None:
            self.server.put("/services/relay/broken", b"{")
            small = self.catalog(answer_bytes_max=10, servers=(self.server.address,))
            with self.assertRaisesRegex(Unavailable, "more than 10 bytes"):
                await small.instances("relay", "")
            self.server.ask("POST", "/v3/auth/user/add", {"name": "root", "password": "right"})
            self.server.ask("POST", "/v3/auth/role/add", {"name": "root"})
            self.server.ask("POST", "/v3/auth/user/grant", {"user": "root", "role": "root"})
            self.server.ask("POST", "/v3/auth/enable", {})
            self.renewed = {}  # Their catalogs have no login.
            user = self.catalog(username="root", password="right")
            for _ in range(2):
                await self.answered(partial(user.register, "relay", SECOND))
            await self.wait_for_instances(user, FIRST, SECOND)

            # A new password ends the user's tokens, as their expiry does.
            direct = self.catalog(username="root", password="right", servers=(self.server.address,))
            await direct.read("key")
            token = self.server.ask("POST", "/v3/auth/authenticate", {"name": "root", "password": "right"})["token"]
            self.server.ask(
                "POST", "/v3/auth/user/changepw", {"name": "root", "password": "right"}, {"Authorization": token}
            )
            self.assertTrue(await direct.replace("key", b"once", 0))

            wrong = self.catalog(username="root", password="wrong", servers=(self.server.address,))
            with self.assertRaisesRegex(Unavailable, "authentication failed"):
                await wrong.instances("relay", "")

        self.run_all(self.check_lifecycle, check_specifics)

    def test_consul_registry_works(self):
        """Also covers weights, maintenance mode and remote configuration."""
        self.start_server(ConsulServer())

        async def check_specifics() -> None:
            entry = {"Name": "relay", "ID": "x", "Port": 9, "Weights": {"Passing": 5, "Warning": 1}}
            self.server.ask("PUT", "/v1/agent/service/register", entry | {"Meta": {"draining": "true"}})
            await self.wait_for_instances(self.catalogs[1], FIRST, Instance("127.0.0.1:9", 5, draining=True))
            self.server.ask("PUT", "/v1/agent/service/maintenance/x?enable=true")
            await self.wait_for_instances(self.catalogs[1], FIRST)

        self.run_all(self.check_lifecycle, check_specifics)
        self.check_remote_configuration()

    def check_remote_configuration(self) -> None:
        """The file overrides the key. If the key is invalid or the registry is down, the cached copy is used."""
        folder = self.server.folder
        section = Registry(kind="consul", servers=(self.server.address,), config_key="relay/all.toml", timeout_s=30)
        own = {"kind": "consul", "servers": section.servers, "config_key": section.config_key}
        file = folder / "relay.json"
        file.write_text(json.dumps({"data": str(folder / "data"), "registry": own, "timing": {"drain_s": 1}}))
        start = partial(fetch_at_start, section, str(folder / "data"), lambda: check(load(str(file), {})))
        with self.assertRaisesRegex(ConfigError, "there is no key relay/all.toml"):
            start()
        self.server.put("relay/all.toml", b"[timing]\ndrain_s = 2\nunready_s = 3\n")
        self.assertEqual(start(), "")
        self.server.put("relay/all.toml", b"[timing]\nunready_s = 'soon'\n")
        self.assertRegex(start(), "^relay/all.toml.*timing.unready_s")
        self.server.kill()
        self.assertIn("registry.config_key", start())
        timing = load(str(file), {}).timing
        self.assertEqual((timing.drain_s, timing.unready_s), (1, 3))

    def test_zookeeper_registry_works(self):
        """Also covers a node that replaces its predecessor at the same address."""
        self.start_server(ZooKeeperServer())

        async def check_specifics() -> None:
            before, after = (self.catalog(username="relay", password="right") for _ in range(2))
            for catalog in (before, after):
                await self.answered(partial(catalog.register, "relay", SECOND))
            await before.close()
            self.renewed[after] = SECOND
            await self.wait_for_instances(after, FIRST, SECOND)

        self.run_all(self.check_lifecycle, check_specifics)


class KubernetesMockTests(WithServers):
    """The responses follow the Kubernetes API reference; no real cluster runs."""

    def test_endpoint_slices_are_followed(self):
        account = Path(tempfile.mkdtemp(prefix="relay-pod-"))
        authority = Authority("cluster")
        self.addCleanup(shutil.rmtree, account)
        (account / "ca.crt").write_bytes(authority.certificate)
        (account / "namespace").write_text("prod")
        ports = [{"name": "web", "port": 80}, {"name": "nodes", "port": 7400}]
        ends = [
            {"addresses": ["10.0.0.1"], "conditions": {"ready": True}, "zone": "a"},
            {"addresses": ["10.0.0.2"]},
            {"addresses": ["10.0.0.3"], "conditions": {"ready": False, "terminating": True}},
        ]
        slices = {"items": [{"endpoints": ends, "ports": ports}, {"endpoints": None, "ports": None}]}

        def answer(request: Any) -> bytes:
            self.assertEqual(request.path, b"/apis/discovery.k8s.io/v1/namespaces/prod/endpointslices")
            self.assertEqual(request.args, {b"labelSelector": [b"kubernetes.io/service-name=relay"]})
            request.setResponseCode(200 if request.getHeader("authorization") == "Bearer new" else 401)
            return json.dumps(slices).encode()

        async def body() -> None:
            options = PrivateCertificate.loadPEM(b"".join(authority.issue("api", address="127.0.0.1"))).options()
            tls = TLSMemoryBIOFactory(options, False, self.site(answer), self.reactor)
            url = f"https://127.0.0.1:{self.reactor.listenTCP(0, tls, interface='127.0.0.1').getHost().port}"
            section = Registry(kind="kubernetes", servers=(url,), timeout_s=30)
            catalog = catalog_for(section, self.reactor, str(account))
            for why, token in (("outside a pod set registry.token", "old"), ("status 401", "new\n")):
                with self.assertRaisesRegex(Unavailable, why):
                    await catalog.instances("relay", "nodes")
                (account / "token").write_text(token)
            expected = [Instance("10.0.0.1:7400", zone="a"), Instance("10.0.0.2:7400")]
            expected.append(Instance("10.0.0.3:7400", draining=True))
            self.assertEqual(await catalog.instances("relay", "nodes"), expected)
            (account / "ca.crt").write_bytes(Authority("another").certificate)
            with self.assertRaisesRegex(Unavailable, "certificate verify failed"):
                await catalog_for(section, self.reactor, str(account)).instances("relay", "")
            await catalog.close()

        self.drive(body)


class Whoami(BaseHTTPRequestHandler):
    """A service that responds with the caller's user name."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(self.headers["relay-user"].encode())

    def log_message(self, *arguments: Any) -> None:
        pass


class NodeTests(SynchronousTestCase):
    def test_nodes_bootstrap_from_etcd(self):
        """The files name only etcd. The nodes get their configuration and peers from it, and survive its loss."""
        etcd = EtcdServer()
        self.addCleanup(etcd.close)
        etcd.start()
        service = ThreadingHTTPServer(("127.0.0.1", 0), Whoami)
        threading.Thread(target=service.serve_forever, daemon=True).start()
        self.addCleanup(service.server_close)
        self.addCleanup(service.shutdown)
        etcd.put("/services/people/1", b"127.0.0.1:%d" % service.server_port)
        central = (
            "mesh: {secret: the secret of the tests, find: [registry], listen: 'tcp:0:interface=127.0.0.1'}\n"
            "registry: {services: [{name: people, procedures: [{name: people.whoami, path: /whoami}]}]}\n"
        )
        etcd.put("relay.yaml", central.encode())
        own = {"kind": "etcd", "servers": [etcd.address], "config_key": "relay.yaml", "look_s": 0.2, "timeout_s": 30}
        first, second = nodes = [NodeProcess({"registry": own | {"ttl_s": 600}}) for _ in range(2)]
        for node in nodes:
            self.addCleanup(node.close)
            node.start()
        first.wait_until(lambda: linked(first) == 1)
        etcd.put("relay.yaml", f"{central}limits: {{pending_pulls_max: 7}}".encode())
        first.wait_until(lambda: "applied the changed configuration: limits.pending_pulls_max" in first.log)
        etcd.put("relay.yaml", f"{central}limits: {{pending_pulls_max: many}}".encode())
        first.wait_until(lambda: "has an error: relay.yaml:3: limits.pending_pulls_max" in first.log)
        self.assertEqual(second.stop(), 0)
        everything = {"key": "L3NlcnZpY2VzLw==", "range_end": "L3NlcnZpY2VzMA=="}  # /services/ up to /services0
        self.assertEqual(etcd.ask("POST", "/v3/kv/range", everything)["count"], "2", "the service and the first node")
        usable = 'relay_service_instances{service="people",state="usable"}'
        first.wait_until(lambda: first.metrics()[usable] == 1)
        etcd.kill()
        first.wait_until(lambda: "looking for the service people failed" in first.log)
        self.assertEqual(asyncio.run(self.whoami(first)), "ann%20b")

    async def whoami(self, node: NodeProcess) -> Any:
        async with await connect(node.tcp, user="ann b") as client:
            return (await client.pull("people.whoami")).value
