"""Tests for the services and stores that each deployment builds. No node is started."""

import msgspec
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.assembly import service_classes
from relay.node.core import CoreService
from relay.node.deployment import choose_deployment
from relay.node.redis.deployment import LOCAL_USERS_MAX
from relay.node.service import NodeServices
from relay.node.storage import StorageService
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.sockets import SharedSockets

SECRET = "s" * 32
REDIS_STORE = {"redis": {}, "store": {"kind": "redis"}}


def cluster_of(count):
    peers = [{"node": node, "address": f"tcp:127.0.0.1:{node}"} for node in range(1, count + 1)]
    return {"cluster": {"name": "c", "node": 1, "listen": "tcp:1", "secret": SECRET, "peers": peers}}


class Reactor(MemoryReactorClock):
    """Has the threading methods that services keep for later."""

    def callFromThread(self, function, *arguments):
        function(*arguments)

    def getThreadPool(self):  # noqa: N802 - Twisted's name
        return None


class DeploymentTests(SynchronousTestCase):
    def build(self, settings, worker=None):
        config = msgspec.convert({"data": self.mktemp(), **settings}, Config)
        deployment = choose_deployment(config, worker)
        return NodeServices(config, Reactor(), service_classes(config, deployment), deployment=deployment)

    def build_workers(self, settings):
        settings = {"data": self.mktemp(), **settings}
        first = WorkerIdentity(0, 2, SharedSockets(2))
        primary = self.build(settings, first)
        return primary, self.build(settings, WorkerIdentity(1, 2, SharedSockets(), start=first.start, node=first.node))

    def epochs(self, node):
        return {kind: store.empty_epoch for kind, store in node[CoreService].hub.stores.histories.items()}

    def test_restart_changes_only_the_epoch_of_memory_histories(self):
        settings = {"data": self.mktemp()}
        before = self.epochs(self.build(settings))
        after = self.epochs(self.build(settings))
        self.assertNotEqual(before["memory"], after["memory"])
        self.assertEqual(before["durable"], after["durable"])

    def test_restart_without_a_disk_changes_the_durable_epoch(self):
        settings = {"data": self.mktemp(), "store": {"kind": "memory"}}
        self.assertNotEqual(self.epochs(self.build(settings))["durable"], self.epochs(self.build(settings))["durable"])

    def test_nodes_with_a_shared_store_use_the_same_fixed_epoch(self):
        for settings in (cluster_of(3), REDIS_STORE):
            self.assertEqual(set(self.epochs(self.build(settings)).values()), {"-"}, settings)

    def test_workers_agree_on_epochs(self):
        for settings in ({}, cluster_of(1), cluster_of(3), REDIS_STORE):
            primary, secondary = self.build_workers(settings)
            self.assertEqual(self.epochs(primary), self.epochs(secondary), settings)

    def test_only_the_primary_worker_runs_queues(self):
        for settings in ({}, cluster_of(1), cluster_of(3), REDIS_STORE):
            primary, secondary = self.build_workers(settings)
            self.assertIsNotNone(primary[CoreService].hub.stores.queues(), settings)
            self.assertIsNone(secondary[CoreService].hub.stores.queues, settings)

    def test_mesh_with_users_in_redis_is_shown_as_a_mesh(self):
        node = self.build({"mesh": {"secret": SECRET}, "redis": {"users": {}}})
        self.assertEqual(node.deployment.cluster_backend(node).describe_cluster().by, "mesh")

    def test_redis_store_keeps_only_recent_last_seen_times_in_the_process(self):
        presence = self.build(REDIS_STORE)[StorageService].presence
        presence.seen([("r", f"u{number}", 7) for number in range(LOCAL_USERS_MAX + 1)])
        times_ms = []
        presence.last_seen("r", "u0", times_ms.append)
        presence.last_seen("r", "u1", times_ms.append)
        self.assertEqual(times_ms, [0, 7])
