"""Tests for how relay addresses Kubernetes and Consul, and how it interprets their responses."""

from __future__ import annotations

import json
from pathlib import Path

from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.http_headers import Headers

from relay.bridges.registries.base import Instance, servers_of
from relay.bridges.registries.consul import Consul
from relay.bridges.registries.http_client import RegistryServers
from relay.bridges.registries.kubernetes import Kubernetes
from relay.config.registry import Registry
from relay.util.http_fetch import FetchResponse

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
        catalog = Kubernetes(section, answering(body, {}), None, Path())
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
        catalog = Consul(Registry(kind="consul"), answering([], headers), None)
        with capturedLogs() as events:
            for filtered, warnings in (("false", 0), ("true", 1), ("true", 1), ("false", 1), ("true", 2)):
                headers["X-Consul-Results-Filtered-By-ACLs"] = [filtered]
                self.successResultOf(Deferred.fromCoroutine(catalog.instances("billing", "")))
                self.assertEqual(len(events), warnings)
        self.assertRegex(formatEvent(events[0]), "billing.*service:read.*node:read")
