"""Tests for the node's services: start-up order, rejected reloads and errors during shutdown."""

from __future__ import annotations

import re
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.majula import Majula
from relay.config.mesh import Mesh
from relay.config.redis import Redis
from relay.config.rooms import Rooms
from relay.errors import ConfigError
from relay.node.assembly import service_classes
from relay.node.service import NodeService, NodeServices
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.sockets import SharedSockets
from relay.test.support.paths import DOCS


def kind(name: str, said: list[str], **methods: Any) -> type[NodeService]:
    """A capability that writes down what it is asked."""

    def noting(method: str) -> Any:
        def note(self: NodeService, *args: Any) -> Any:
            said.append(" ".join([method, name, *(each.data for each in args if isinstance(each, Config))]))
            return methods[method](*args) if method in methods else None

        return note

    asked = ("startService", "stopService", "drain", "reconfigure")
    return type(name, (NodeService,), {each: noting(each) for each in asked})


class CapabilitiesTests(SynchronousTestCase):
    """With capabilities that only take notes."""

    def test_services_stop_in_reverse_order(self) -> None:
        """Started in order; drained and stopped the last first, each when the one behind it is done."""
        said: list[str] = []
        waiting: Deferred[None] = Deferred()
        kinds = [kind("a", said), kind("b", said), kind("c", said, drain=lambda: waiting)]
        node = NodeServices(Config(), None, kinds)
        node.startService()
        self.assertEqual(said, ["startService a", "startService b", "startService c"])
        said.clear()
        drained = node.drain()
        self.assertTrue(node.draining)
        self.assertEqual(said, ["drain c"])
        waiting.callback(None)
        self.successResultOf(drained)
        self.successResultOf(node.stopService())
        self.assertEqual(said, ["drain c", "drain b", "drain a", "stopService c", "stopService b", "stopService a"])

    def test_failing_stop_does_not_block_other_services(self) -> None:
        """One that fails does not keep the others from stopping."""
        said: list[str] = []

        def fail() -> None:
            raise ValueError("not now")

        node = NodeServices(Config(), None, [kind("a", said), kind("b", said, stopService=fail)])
        self.successResultOf(node.stopService())
        self.assertEqual(said, ["stopService b", "stopService a"])
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_refused_reload_is_rolled_back(self) -> None:
        """What one refuses the others take back."""
        said: list[str] = []

        def refuse(config: Config) -> None:
            if config.data == "new":
                raise ConfigError("no")

        node = NodeServices(Config(data="old"), None, [kind("a", said), kind("b", said, reconfigure=refuse)])
        self.assertRaises(ConfigError, node.reconfigure, Config(data="new"))
        self.assertEqual(said, ["reconfigure a new", "reconfigure b new", "reconfigure a old"])
        self.assertEqual(node.config.data, "old")
        node.reconfigure(Config(data="other"))
        self.assertEqual(node.config.data, "other")

    def test_service_finds_only_earlier_services(self) -> None:
        """Each finds those before it, and only those."""
        first = kind("a", [])
        node = NodeServices(Config(), None, [first])
        self.assertIsInstance(node[first], first)
        self.assertRaises(KeyError, node.__getitem__, kind("b", []))

    def test_documented_order_matches_code(self) -> None:
        """``docs/internals/architecture.md`` has them in their order."""
        text = (DOCS / "internals/architecture.md").read_text("utf-8")
        rows = re.findall(r"^\| `(\w+)` \| `node/", text, re.MULTILINE)
        peers = (ClusterPeer(node=1, address="tcp:a:1"),)
        cluster = Cluster(name="c", node=1, listen="tcp:1", peers=peers)
        config = Config(redis=Redis(), cluster=cluster, mesh=Mesh(secret="s"), majula=Majula(token="t"))
        anything: Any = (None,)
        config = replace(config, registry=anything, bus=anything, bridges=anything, rooms=Rooms(classes=("a:B",)))
        config = replace(config, due_cluster=anything, teleport_servers=anything)
        config = replace(config, log=replace(config.log, syslog=anything))
        self.assertEqual(
            rows, [each.__name__ for each in service_classes(config, WorkerIdentity(0, 2, SharedSockets(2)))]
        )
