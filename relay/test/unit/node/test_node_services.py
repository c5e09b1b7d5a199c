"""Tests for the node's services: start-up order, rejected reloads and errors during shutdown."""

from __future__ import annotations

import re
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.majula import Majula
from relay.config.mesh import Mesh
from relay.config.redis import Redis
from relay.config.rooms import Rooms
from relay.errors import ConfigError
from relay.node.assembly import service_classes
from relay.node.deployment import choose_deployment
from relay.node.service import NodeService, NodeServices
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.sockets import SharedSockets
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require


def recording_service(name: str, calls: list[str], **methods: Any) -> type[NodeService]:
    """Return a service class that records its lifecycle calls in ``calls``."""

    def recording_method(method: str) -> Any:
        def record(self: NodeService, *args: Any) -> Any:
            calls.append(" ".join([method, name, *(arg.data for arg in args if isinstance(arg, Config))]))
            return methods[method](*args) if method in methods else None

        return record

    method_names = ("startService", "stopService", "drain", "reconfigure")
    return type(name, (NodeService,), {method_name: recording_method(method_name) for method_name in method_names})


def documented_name(service, rows):
    """Return the name under which the manual lists a service: its own, or that of a base class."""
    return next((base.__name__ for base in service.__mro__ if base.__name__ in rows), service.__name__)


class CapabilitiesTests(SynchronousTestCase):
    def test_services_stop_in_reverse_order(self) -> None:
        calls: list[str] = []
        waiting: Deferred[None] = Deferred()
        classes = [
            recording_service("a", calls),
            recording_service("b", calls),
            recording_service("c", calls, drain=lambda: waiting),
        ]
        clock = Clock()
        node = NodeServices(Config(), clock, classes)
        node.startService()
        self.assertEqual(calls, ["startService a", "startService b", "startService c"])

        calls.clear()
        drained = node.drain()
        self.assertTrue(node.is_draining)
        self.assertEqual(calls, ["drain c"])

        waiting.callback(None)
        clock.advance(0)
        self.successResultOf(drained)
        self.successResultOf(node.stopService())
        self.assertEqual(calls, ["drain c", "drain b", "drain a", "stopService c", "stopService b", "stopService a"])

    def test_failing_stop_does_not_block_other_services(self) -> None:
        calls: list[str] = []

        def fail() -> None:
            raise ValueError("not now")

        node = NodeServices(
            Config(), Clock(), [recording_service("a", calls), recording_service("b", calls, stopService=fail)]
        )
        self.successResultOf(node.stopService())
        self.assertEqual(calls, ["stopService b", "stopService a"])
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_refused_reload_is_rolled_back(self) -> None:
        calls: list[str] = []

        def refuse(config: Config) -> None:
            if config.data == "new":
                raise ConfigError("no")

        node = NodeServices(
            Config(data="old"), None, [recording_service("a", calls), recording_service("b", calls, reconfigure=refuse)]
        )
        self.assertRaises(ConfigError, node.reconfigure, Config(data="new"))
        self.assertEqual(calls, ["reconfigure a new", "reconfigure b new", "reconfigure a old"])
        self.assertEqual(node.config.data, "old")

        node.reconfigure(Config(data="other"))
        self.assertEqual(node.config.data, "other")

    def test_service_finds_only_earlier_services(self) -> None:
        first = recording_service("a", [])
        node = NodeServices(Config(), Clock(), [first])
        self.assertIsInstance(node[first], first)
        self.assertRaises(KeyError, node.__getitem__, recording_service("b", []))

    def test_service_is_found_by_its_base_class(self) -> None:
        base = recording_service("a", [])
        variant = type("Variant", (base,), {})
        self.assertIsInstance(NodeServices(Config(), Clock(), [variant])[base], variant)

    def test_documented_order_matches_code(self) -> None:
        require("checkout")
        text = (DOCS / "internals/architecture.md").read_text("utf-8")
        rows = re.findall(r"^\| `(\w+)` \| `(?:node|compat)/", text, re.MULTILINE)
        peers = (ClusterPeer(node=1, address="tcp:a:1"),)
        cluster = Cluster(name="c", node=1, listen="tcp:1", peers=peers)
        config = Config(majula=Majula(token="t"))
        anything: Any = (None,)
        config = replace(config, registry=anything, bridges=anything, rooms=Rooms(classes=("a:B",)))
        config = replace(config, due_cluster=anything, teleport_servers=anything, http_hooks=anything)
        config = replace(config, log=replace(config.log, syslog=anything), components=anything)
        config = replace(config, config_sources=anything)
        # No configuration has all services, because some replace others.
        worker = WorkerIdentity(0, 2, SharedSockets(2))
        variants = [
            (config, worker),
            (replace(config, cluster=cluster, redis=Redis()), worker),
            (replace(config, redis=Redis(), store=replace(config.store, kind="redis")), worker),
            (replace(config, redis=Redis()), None),
            (replace(config, mesh=Mesh(secret="s")), None),
            (replace(config, bus=anything), None),
        ]
        used = set()
        for variant, identity in variants:
            services = service_classes(variant, choose_deployment(variant, identity))
            names = [documented_name(service, rows) for service in services]
            self.assertEqual([row for row in rows if row in names], names)
            used.update(names)
        self.assertEqual(set(rows), used)
