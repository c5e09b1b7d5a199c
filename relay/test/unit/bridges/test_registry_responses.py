"""Tests for how relay addresses Kubernetes, etcd and Consul, and how it interprets their responses."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

from kazoo.exceptions import ConnectionLoss, NoAuthError
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.http_headers import Headers

from relay.bridges.registries.base import Instance, servers_of
from relay.bridges.registries.consul import Consul
from relay.bridges.registries.etcd import Etcd
from relay.bridges.registries.http_client import RegistryServers
from relay.bridges.registries.kubernetes import Kubernetes
from relay.bridges.registries.nacos import Nacos
from relay.bridges.registries.servicecomb import ServiceComb
from relay.bridges.registries.zookeeper import ZooKeeper
from relay.config.config_sources import ConfigSource
from relay.config.registry import Registry
from relay.errors import Full, Unavailable
from relay.node.config_sources.capacity import Capacity
from relay.node.config_sources.documents import SourceTooLarge
from relay.node.config_sources.registry import RegistrySource
from relay.util.http_fetch import TOO_LARGE, FetchResponse

TERMINATING = {"ready": False, "serving": True, "terminating": True}


def answering(body, headers):
    async def send(*request):
        return FetchResponse(200, json.dumps(body).encode(), "", Headers(headers))

    return RegistryServers(["http://registry"], send)


def endpoint(pod, address, **conditions):
    return {"addresses": [address], "conditions": conditions, "targetRef": {"kind": "Pod", "name": pod, "uid": pod}}


class KubernetesTests(SynchronousTestCase):
    def instances(self, *slices):
        body = {"items": [{"endpoints": endpoints, "ports": [{"port": 80}]} for endpoints in slices]}
        section = Registry(kind="kubernetes", namespace="prod", token="token")
        catalog = Kubernetes(section, answering(body, {}), Path())
        return self.successResultOf(Deferred.fromCoroutine(catalog.instances("billing", "")))

    def test_api_server_comes_from_the_environment(self):
        section = Registry(kind="kubernetes")
        pod = {"KUBERNETES_SERVICE_HOST": "10.96.0.1", "KUBERNETES_SERVICE_PORT": "6443"}
        self.assertEqual(servers_of(section, pod), ("https://10.96.0.1:6443",))
        self.assertEqual(servers_of(section, {"KUBERNETES_SERVICE_HOST": "fd00::1"}), ("https://[fd00::1]:443",))
        self.assertEqual(servers_of(section, {}), ("https://kubernetes.default.svc",))
        self.assertEqual(servers_of(Registry(kind="kubernetes", servers=("https://api",)), pod), ("https://api",))
        self.assertEqual(servers_of(Registry(kind="consul"), pod), ("http://127.0.0.1:8500",))

    def test_dual_stack_pod_is_one_instance(self):
        instances = self.instances([endpoint("a", "fd00::a"), endpoint("b", "fd00::b")], [endpoint("a", "10.0.0.1")])
        self.assertEqual(instances, [Instance("10.0.0.1:80"), Instance("[fd00::b]:80")])

    def test_terminating_pod_drains_while_another_is_ready(self):
        instances = self.instances([endpoint("a", "10.0.0.1", **TERMINATING), endpoint("b", "10.0.0.2", ready=True)])
        self.assertEqual(instances, [Instance("10.0.0.2:80"), Instance("10.0.0.1:80", draining=True)])

    def test_last_serving_pod_is_used_while_it_terminates(self):
        instances = self.instances([endpoint("a", "10.0.0.1", **TERMINATING), endpoint("b", "10.0.0.2", ready=False)])
        self.assertEqual(instances, [Instance("10.0.0.1:80"), Instance("10.0.0.2:80", draining=True)])

    def test_pod_that_stopped_serving_is_not_used(self):
        instances = self.instances([endpoint("a", "10.0.0.1", **TERMINATING | {"serving": False})])
        self.assertEqual(instances, [Instance("10.0.0.1:80", draining=True)])


class ConsulTests(SynchronousTestCase):
    def test_filtered_results_are_logged_once(self):
        headers = {}
        catalog = Consul(Registry(kind="consul"), answering([], headers))
        with capturedLogs() as events:
            for filtered, warnings in (("false", 0), ("true", 1), ("true", 1), ("false", 1), ("true", 2)):
                headers["X-Consul-Results-Filtered-By-ACLs"] = [filtered]
                self.successResultOf(Deferred.fromCoroutine(catalog.instances("billing", "")))
                self.assertEqual(len(events), warnings)
        self.assertRegex(formatEvent(events[0]), "billing.*service:read.*node:read")


class InvalidEntryTests(SynchronousTestCase):
    def instances(self, catalog):
        return Deferred.fromCoroutine(catalog.instances("billing", ""))

    def assert_skips_one(self, catalog):
        """Read twice, because the warning must not be repeated."""
        with capturedLogs() as events:
            for _ in range(2):
                self.assertEqual(self.successResultOf(self.instances(catalog)), [Instance("10.0.0.1:80")])
        (event,) = events
        self.assertIn("an entry of billing is skipped", formatEvent(event))

    def consul(self, *ports):
        rows = [{"Node": {}, "Service": {"Address": "10.0.0.1", "Port": port}} for port in ports]
        return Consul(Registry(kind="consul"), answering(rows, {}))

    def zookeeper(self, error):
        """Return a catalog that fails with ``error`` to read the first of two znodes."""

        def result(value):
            return SimpleNamespace(
                value=value, exception=value, successful=lambda: value is not error, rawlink=lambda done: done(None)
            )

        clock = Clock()
        clock.callFromThread = lambda function: function()
        catalog = ZooKeeper(Registry(kind="zookeeper"), clock)
        catalog._connected_event = object()
        catalog._client = SimpleNamespace(
            connected=True,
            get_children_async=lambda path: result(["a", "b"]),
            get_async=lambda path: result(error if path.endswith("/a") else (b"10.0.0.1:80", None)),
        )
        return catalog

    def test_consul(self):
        self.assert_skips_one(self.consul("eighty", 80))

    def test_nacos(self):
        hosts = [{"ip": "10.0.0.2", "port": 80, "metadata": {"zone": None}}, {"ip": "10.0.0.1", "port": 80}]
        self.assert_skips_one(Nacos(Registry(kind="nacos"), answering({"hosts": hosts}, {})))

    def test_servicecomb(self):
        rows = [{"endpoints": None}, {"endpoints": ["rest://10.0.0.1:80"]}]
        self.assert_skips_one(ServiceComb(Registry(kind="servicecomb"), answering({"instances": rows}, {})))

    def test_kubernetes(self):
        slices = [{"endpoints": [each], "ports": [{"port": 80}]} for each in ({}, endpoint("a", "10.0.0.1"))]
        section = Registry(kind="kubernetes", namespace="prod", token="token")
        self.assert_skips_one(Kubernetes(section, answering({"items": slices}, {}), Path()))

    def test_forbidden_znode(self):
        self.assert_skips_one(self.zookeeper(NoAuthError()))

    def test_lost_connection_to_zookeeper_skips_nothing(self):
        self.failureResultOf(self.instances(self.zookeeper(ConnectionLoss())), Unavailable)

    def test_answer_without_a_readable_entry_is_an_outage(self):
        self.failureResultOf(self.instances(self.consul("eighty")), Unavailable)


class ScriptedServers(RegistryServers):
    """Two servers that give the ``answers`` in order. ``urls`` lists what they were asked."""

    def __init__(self, *answers):
        super().__init__(["first", "second"], self._answer)
        self._answers = list(answers)
        self.urls = []

    async def _answer(self, method, url, headers, body):
        self.urls.append(url)
        status, content = self._answers.pop(0)
        return FetchResponse(status, json.dumps(content).encode(), "", Headers())


class EtcdTokenTests(SynchronousTestCase):
    LOGIN = (200, {"token": "t"})
    EXPIRED = (401, {"error": "etcdserver: invalid auth token", "code": 16})

    def read(self, servers):
        catalog = Etcd(Registry(kind="etcd", username="root", password="pw"), servers)
        return Deferred.fromCoroutine(catalog.read("key"))

    def test_expired_token_is_renewed_at_the_same_server(self):
        servers = ScriptedServers(self.LOGIN, self.EXPIRED, self.LOGIN, (200, {"header": {}}))
        self.assertIsNone(self.successResultOf(self.read(servers)))
        self.assertEqual(servers.urls, ["first/v3/auth/authenticate", "first/v3/kv/range"] * 2)

    def test_token_is_renewed_only_once(self):
        self.failureResultOf(self.read(ScriptedServers(*[self.LOGIN, self.EXPIRED] * 2)), Unavailable)

    def test_other_errors_are_not_repeated(self):
        servers = ScriptedServers(self.LOGIN, (503, {"error": "etcdserver: request timed out"}))
        self.failureResultOf(self.read(servers), Unavailable)


class RegistrySourceTests(SynchronousTestCase):
    def test_consul_key_keeps_its_flags(self):
        servers = ScriptedServers((200, [{"Key": "a", "ModifyIndex": 7, "Flags": 42}]), (200, True))
        catalog = Consul(Registry(kind="consul"), servers)
        self.assertTrue(self.successResultOf(Deferred.fromCoroutine(catalog.replace("a", b"1", 7))))
        self.assertEqual(servers.urls[-1], "first/v1/kv/a?cas=7&flags=42")

    def test_consul_flags_follow_a_change_of_format(self):
        servers = ScriptedServers((200, [{"Key": "a.json", "ModifyIndex": 7, "Flags": 42}]), *[(200, True)] * 2)
        source = RegistrySource(Consul(Registry(kind="consul"), servers), "/")
        attributes = self.successResultOf(source.read_attributes("a.json"))
        self.successResultOf(source.write("b.yaml", b"1", None, None))
        self.successResultOf(source.write("a.yaml", b"1", None, attributes))
        self.assertEqual(servers.urls[-2:], ["first/v1/kv/b.yaml?cas=0", "first/v1/kv/a.yaml?cas=0&flags=42"])

    def test_long_answer_is_not_an_outage(self):
        async def send(*request):
            return FetchResponse(200, b"", f"{TOO_LARGE} 10 bytes", Headers())

        source = RegistrySource(Consul(Registry(kind="consul"), RegistryServers(["first"], send)), "/shop")
        self.failureResultOf(Deferred.fromCoroutine(source.read()), SourceTooLarge)

    def test_clients_may_fill_the_whole_answer(self):
        capacity = Capacity(ConfigSource(prefix="shop", registry_prefix="/shop"), Registry(kind="etcd"))
        sizes = {str(number): 3100 for number in range(980)}
        capacity.check_write(sizes, "last", 3100)
        self.assertRaises(Full, capacity.check_write, sizes, "last", 100_000)

    def test_capacity_allows_for_base64(self):
        capacity = Capacity(ConfigSource(prefix="shop", registry_prefix="/shop"), Registry(kind="etcd"))
        capacity.check_write({"a": 2_800_000}, "b", 60_000)
        self.assertRaises(Full, capacity.check_write, {"a": 3_100_000}, "b", 60_000)
