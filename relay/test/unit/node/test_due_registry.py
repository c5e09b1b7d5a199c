"""Tests for due's registry entries. The metadata is in the form that due v2.5.8 writes."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.registries import base
from relay.bridges.registries.base import Record
from relay.compat.due.protocol.instances import Instance, Route
from relay.compat.due.registry import DueRegistry

ENDPOINT = "drpc://127.0.0.1:4001?is_secure=false"
ROUTES = [Route(1), Route(3, stateful=True), Route(4, internal=True, authorized=True)]
NODE = Instance("n1", ENDPOINT, "node", "node", "game", "work", [1, 3], ROUTES, 2)
COMMON = {
    "id": "n1",
    "name": "node",
    "kind": "node",
    "alias": "game",
    "state": "work",
    "endpoint": ENDPOINT,
    "events": "[1,3]",
    "weight": "2",
}
FORMATS = {
    "consul": COMMON | {"routes-0": "1-0,3-2,4-5"},
    "nacos": COMMON | {"routes": '[{"i":1},{"i":3,"s":true},{"i":4,"n":true,"a":true}]'},
}


class MetadataCatalog:
    """A registry that stores metadata but no values."""

    def __init__(self, **services):
        self.services = services

    async def records(self, service):
        return [Record(address="127.0.0.1:4001", metadata=metadata) for metadata in self.services[service]]

    async def register_record(self, service, record):
        self.services[service] = [record.metadata]


class DueRegistryTests(SynchronousTestCase):
    def result_of(self, coroutine):
        return self.successResultOf(Deferred.fromCoroutine(coroutine))

    def test_each_registry_has_its_format(self):
        for kind, metadata in FORMATS.items():
            catalog = MetadataCatalog(node=[metadata | {"_custom": "x"}])
            registry = DueRegistry(catalog, kind)
            self.assertEqual(self.result_of(registry.members("node")), [NODE])
            self.result_of(registry.register(NODE))
            self.assertEqual(catalog.services, {"node": [metadata]})

    def test_many_routes_fit_in_consul_values(self):
        catalog = MetadataCatalog()
        routes = [Route(number) for number in range(-5, 400)]
        registry = DueRegistry(catalog, "consul")
        self.result_of(registry.register(Instance("n1", ENDPOINT, "node", routes=routes)))
        self.assertLessEqual(max(map(len, catalog.services["node"][0].values())), 512)
        self.assertEqual(self.result_of(registry.members("node"))[0].routes, routes)

    def test_invalid_entries_are_skipped(self):
        changes = ({"events": "[1"}, {"weight": '"x"'}, {"endpoint": "drpc://host"}, {"routes": "[" * 100_000})
        catalog = MetadataCatalog(node=[{}, *(COMMON | change for change in changes)])
        self.assertEqual(self.result_of(DueRegistry(catalog, "consul").members("node")), [])

    def test_mesh_instances_are_selected_by_service(self):
        mesh = [
            {"id": str(port), "state": state, "services": services, "endpoint": f"rpcx://h:{port}?is_secure=false"}
            for port, state, services in ((1, "work", '["a","b"]'), (2, "hang", '["b"]'), (3, "work", '["a"]'))
        ]
        instances = self.result_of(DueRegistry(MetadataCatalog(mesh=mesh), "consul").instances("b", ""))
        self.assertEqual(instances, [base.Instance("h:1"), base.Instance("h:2", draining=True)])
