"""Tests for the Nacos and ServiceComb registries, against stand-ins for their servers."""

from __future__ import annotations

import json

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.registries.base import Instance, Record
from relay.bridges.registries.http_client import RegistryServers
from relay.bridges.registries.nacos import Nacos
from relay.bridges.registries.servicecomb import ServiceComb
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.test.support.servers.registry_stand_ins import NacosStandIn, ServiceCombStandIn

FIRST = Instance("10.0.0.1:7400", 3, zone="a", region="north")
SECOND = Instance("[2001:db8::2]:7400", draining=True)


class CatalogTests:
    """The tests that apply to both registries."""

    def catalog(self, **settings):
        section = Registry(kind=self.server.kind, ttl_s=20, **settings)
        return self.client(section, RegistryServers(section.addresses, self.server.send))

    def result_of(self, coroutine):
        return self.successResultOf(Deferred.fromCoroutine(coroutine))

    def listed(self, port_name="", **settings):
        return self.result_of(self.catalog(**settings).instances("relay", port_name))

    def test_instances_are_listed_until_withdrawn(self):
        self.assertEqual(self.listed(), [])
        first = self.catalog()
        second = self.catalog()
        self.result_of(first.register("relay", FIRST))
        self.result_of(second.register("relay", SECOND))
        self.result_of(self.catalog().register("other", Instance("other:1")))
        self.assertEqual(self.listed(), [FIRST, SECOND])
        self.result_of(first.withdraw())
        self.assertEqual(self.listed(), [SECOND])
        self.result_of(second.withdraw())
        self.assertEqual(self.listed(), [])

    def test_heartbeats_keep_an_instance_registered(self):
        catalog = self.catalog()
        for _ in range(3):
            self.result_of(catalog.register("relay", FIRST))
            self.server.clock.advance(19)
        self.assertEqual((self.listed(), self.server.registrations), ([FIRST], 1))

    def test_expired_instance_registers_again(self):
        catalog = self.catalog()
        self.result_of(catalog.register("relay", FIRST))
        self.server.clock.advance(20)
        self.assertEqual(self.listed(), [])
        self.result_of(catalog.register("relay", FIRST))
        self.assertEqual(self.listed(), [FIRST])

    def test_changed_record_replaces_the_old_one(self):
        catalog = self.catalog()
        for state in ("work", "hang & more"):
            self.result_of(catalog.register_record("gate", Record("a", "10.0.0.1:1", metadata={"state": state})))
            self.assertEqual([record.metadata["state"] for record in self.result_of(catalog.records("gate"))], [state])

    def test_namespaces_and_groups_are_separate(self):
        self.result_of(self.catalog(namespace="prod", group="game").register("relay", FIRST))
        self.assertEqual(self.listed(namespace="prod", group="game"), [FIRST])
        self.assertEqual(self.listed(namespace="prod") + self.listed(group="game"), [])

    def test_login_is_repeated_after_the_token_expires(self):
        self.server.password = "right & true"
        wrong = self.catalog(username="relay", password="wrong").instances("relay", "")
        self.assertIn("status 40", self.failureResultOf(Deferred.fromCoroutine(wrong), Unavailable).getErrorMessage())
        catalog = self.catalog(username="relay", password="right & true")
        self.result_of(catalog.register("relay", FIRST))
        self.server.token = "second"
        self.failureResultOf(Deferred.fromCoroutine(catalog.instances("relay", "")), Unavailable)
        self.assertEqual(self.result_of(catalog.instances("relay", "")), [FIRST])

    def entry(self, instance):
        """Register an instance, and return the server's entry for the test to edit."""
        self.result_of(self.catalog().register("relay", instance))
        return list(self.server.instances.values())[-1]


class NacosTests(CatalogTests, SynchronousTestCase):
    client = Nacos

    def setUp(self):
        self.server = NacosStandIn()

    def test_unusable_instances_are_skipped(self):
        for number, change in enumerate(({"healthy": False}, {"enabled": False}, {"ip": "a/b"}), 1):
            self.entry(Instance(f"host:{number}")).update(change)
        self.assertEqual(self.listed(), [])

    def test_all_metadata_together_fits_the_limit_of_the_server(self):
        urls = tuple(f"wss://{'h' * 48}:{port}/path" for port in (8001, 8002, 8003))
        clients = {f"protocol{number}": urls for number in range(6)}
        metadata = self.entry(Instance("host:1", zone="a", draining=True, clients=clients))["metadata"]
        self.assertLessEqual(len("".join([*metadata, *metadata.values()])), 1024)
        self.assertEqual([metadata[f"clients_{name}"].split(",")[0] for name in clients], [urls[0]] * 6)
        self.assertEqual(self.listed(), [Instance("host:1", zone="a", draining=True)])

    def test_server_with_a_higher_limit_gets_all_metadata(self):
        self.server.metadata_chars_max = 10_000
        url = f"wss://host/{'p' * 400}"
        clients = {f"protocol{number}": (url,) for number in range(3)}
        metadata = self.entry(Instance("host:1", clients=clients))["metadata"]
        self.assertEqual([metadata.get(f"clients_{name}") for name in clients], [url] * 3)

    def test_fractional_weights_keep_their_ratio(self):
        self.entry(Instance("host:1"))
        self.entry(Instance("host:2"))["weight"] = 0.05
        self.assertEqual([instance.weight for instance in self.listed()], [100, 5])

    def test_cluster_restricts_the_search(self):
        self.result_of(self.catalog(cluster="east").register("relay", FIRST))
        self.result_of(self.catalog().register("relay", SECOND))
        self.assertEqual((self.listed(cluster="east"), self.listed(cluster="DEFAULT")), ([FIRST], [SECOND]))
        self.assertEqual(self.listed(), [FIRST, SECOND])

    def test_configuration_is_read_by_data_id(self):
        self.server.configs["prod", "DEFAULT_GROUP", "relay.yaml"] = b"workers: 1"
        catalog = self.catalog(namespace="prod")
        self.assertEqual(self.result_of(catalog.read("relay.yaml")), b"workers: 1")
        self.assertIsNone(self.result_of(catalog.read("other.yaml")))

    def test_configuration_is_read_from_the_public_namespace_by_name(self):
        self.server.configs["", "DEFAULT_GROUP", "relay.yaml"] = b"workers: 1"
        self.assertEqual(self.result_of(self.catalog(namespace="public").read("relay.yaml")), b"workers: 1")


class ServiceCombTests(CatalogTests, SynchronousTestCase):
    client = ServiceComb

    def setUp(self):
        self.server = ServiceCombStandIn()

    def test_unusable_instances_are_skipped(self):
        for change in (
            {"status": "DOWN"},
            {"endpoints": []},
            {"endpoints": ["rest://h:x"]},
            {"properties": {"weight": "x"}},
        ):
            self.entry(FIRST).update(change)
        self.assertEqual(self.listed(), [])

    def post(self, path, **request):
        _, response = self.server.serve("POST", f"/v4/default/registry/{path}", {}, {}, json.dumps(request))
        return response

    def test_services_of_the_own_environment_are_found_too(self):
        self.entry(FIRST)
        service = {"appId": "default", "serviceName": "relay", "version": "1.0.0", "environment": "production"}
        service_id = self.post("microservices", service=service)["serviceId"]
        self.post(f"microservices/{service_id}/instances", instance={"hostName": "h", "endpoints": ["rest://h:1"]})
        self.assertEqual(self.listed(environment="production"), [FIRST, Instance("h:1")])
        self.assertEqual(self.listed(environment="testing"), [FIRST])

    def test_environment_that_the_server_would_reject_is_not_searched(self):
        self.entry(FIRST)
        self.assertEqual(self.listed(environment="staging"), [FIRST])

    def test_port_name_selects_the_endpoint(self):
        self.entry(Instance("host:1")).update(
            endpoints=["highway://host:7070", "rest://host:8080?sslEnabled=false"],
            dataCenterInfo={"name": "main", "region": "north", "availableZone": "a"},
        )
        self.assertEqual(self.listed("rest"), [Instance("host:8080", zone="a", region="north")])
        self.assertEqual([instance.address for instance in self.listed() + self.listed("grpc")], ["host:7070"])

    def test_other_errors_do_not_empty_the_list(self):
        self.server.serve = lambda *_: (400, {"errorCode": "400001", "detail": "invalid appId"})
        failure = self.failureResultOf(Deferred.fromCoroutine(self.catalog().instances("relay", "")), Unavailable)
        self.assertIn("invalid appId", failure.getErrorMessage())
