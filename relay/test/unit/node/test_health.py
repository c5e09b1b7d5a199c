"""Tests that a problem reported by any service reaches readiness, the metrics and the cluster status."""

from __future__ import annotations

import json
import shutil
from types import SimpleNamespace

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.logger import LogLevel, capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema._problems import PROBLEMS_MAX
from relay.admin.schema.cluster import ClusterShown
from relay.admin.schema.status import ClusterStatus, View
from relay.config import Config
from relay.config.cluster import Cluster
from relay.core.overload import REPORT_S, OverloadAction
from relay.errors import Denied
from relay.interfaces.problems import CONNECTING_TO_REDIS, Problem
from relay.interfaces.records import HistoryAppend, Retention
from relay.node.admin import AdminService
from relay.node.admission import AdmissionService
from relay.node.assembly import service_classes
from relay.node.core import CoreService
from relay.node.health import HealthService
from relay.node.listeners import ListenersService
from relay.node.service import NodeService, NodeServices
from relay.node.storage import StorageService
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.http import HttpConversation
from relay.wire.internode import NodeInfo

DISK = Problem("disk", "the disk is full", unready=True)
MAJORITY = Problem("majority", "no majority", unready=True)
CLOCK = Problem("clock", "the clock is 3 s ahead")


class Reporter(NodeService):
    current_problems = ()

    def problems(self):
        return self.current_problems


class HealthTests(SynchronousTestCase):
    def setUp(self):
        config = Config(data=self.mktemp())
        self.node = NodeServices(config, Core().clock, [Reporter, *service_classes(config)])
        self.node[CoreService].hub.resolve_collaborators()
        self.reporter = self.node[Reporter]
        self.reporter.startService()
        self.talk = HttpConversation()
        self.talk.factory.site = self.node[ListenersService]._create_site(config.listeners[0])

    def readyz(self, query=""):
        (answer,) = self.talk.ask(f"GET /readyz{query} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        return answer.status, answer.body

    def test_readyz_says_why_until_the_problem_ends(self):
        self.reporter.current_problems = [CLOCK, DISK]
        status, body = self.readyz()
        self.assertEqual((status, json.loads(body)["status"]), (503, "unready"))
        self.assertEqual(json.loads(body)["problems"][0], {"kind": "disk", "message": DISK.message, "unready": True})
        self.reporter.current_problems = []
        status, body = self.readyz()
        self.assertEqual((status, "problems" in json.loads(body)), (200, False))

    def test_a_warning_leaves_the_node_ready(self):
        self.reporter.current_problems = [CLOCK]
        status, body = self.readyz()
        self.assertEqual((status, json.loads(body)["problems"][0]["kind"]), (200, "clock"))

    def test_offline_node_reports_draining(self):
        self.node.config = structs.replace(self.node.config, offline=True)
        status, body = self.readyz()
        self.assertEqual((status, json.loads(body)["status"]), (503, "draining"))

    def test_kinds_can_be_excluded(self):
        self.reporter.current_problems = [DISK]
        self.assertEqual(self.readyz("?exclude=majority")[0], 503)
        self.assertEqual(self.readyz("?exclude=majority,disk")[0], 200)
        status, body = self.readyz("?exclude=disc")
        self.assertEqual(status, 400)
        self.assertIn(b"is not a kind of problem", body)

    def test_disk_without_free_space(self):
        storage = self.node[StorageService]
        storage.running = True
        storage.shares_disk = True
        for free, status in ((4096, 503), (1 << 30, 200)):
            self.patch(shutil, "disk_usage", lambda path, free=free: SimpleNamespace(free=free, total=1 << 40))
            storage.tick(0.0)
            self.assertEqual(self.readyz()[0], status)

    def test_eviction_is_reported_for_five_minutes(self):
        storage = self.node[StorageService]
        storage.running = True
        frame = bytes(1 << 20)
        batch = [HistoryAppend("r", "c", frame, 1, Retention()) for _ in range(300)]
        storage.stores.history_memory.append(batch, lambda batch: None)

        for now_s, expected in ((0, ["eviction"]), (299, ["eviction"]), (300, [])):
            storage.tick(now_s)
            status, body = self.readyz()
            self.assertEqual(status, 200)
            self.assertEqual([problem["kind"] for problem in json.loads(body).get("problems", [])], expected)

    def record_overload(self):
        core = self.node[CoreService]
        core.running = True
        core.hub.overload.record(OverloadAction.DISCONNECTED)

    def test_overloaded_node_reports_a_problem_and_stays_ready(self):
        self.record_overload()
        status, body = self.readyz()
        self.assertEqual((status, json.loads(body)["problems"][0]["kind"]), (200, "overload"))

    def test_overload_ends_after_a_quiet_period(self):
        self.record_overload()
        self.node.reactor.advance(REPORT_S + 1)
        self.assertEqual(self.node[HealthService].current_problems(), [])

    def test_continuing_overload_is_logged_once(self):
        with capturedLogs() as events:
            for now_s in range(3):
                self.record_overload()
                self.node[HealthService].tick(now_s)
        self.assertEqual([event["kind"] for event in events], ["overload"])

    def test_clients_are_disconnected_once_without_a_majority(self):
        self.node.config = structs.replace(self.node.config, cluster=Cluster(disconnect_after_s=50))
        drain = self.node[AdmissionService].admission.draining
        texts = []
        self.patch(drain, "disconnect_clients", lambda over_s, text: texts.append(text))
        self.reporter.current_problems = [Problem("majority", "no majority", unready=True)]
        for now_s, count in ((0, 0), (49, 0), (50, 1), (500, 1)):
            self.node[HealthService].tick(now_s)
            self.assertEqual(len(texts), count)
        self.assertFalse(drain.is_active)

    def list_problems(self, realm=""):
        return Deferred.fromCoroutine(self.node[CoreService].dispatcher.execute_by_name("problem.list", {}, realm))

    def report_at(self, now_s, *problems):
        self.reporter.current_problems = problems
        self.node.reactor.advance(1)
        self.node[HealthService].tick(now_s)

    def test_first_connection_to_redis_is_not_a_warning(self):
        with capturedLogs() as events:
            self.report_at(0, CONNECTING_TO_REDIS)
            self.report_at(1, CONNECTING_TO_REDIS)
            self.report_at(2)
        self.assertEqual([event["log_level"] for event in events], [LogLevel.info, LogLevel.info])

    def test_failed_first_connection_to_redis_is_one_warning(self):
        refused = Problem("redis", "cannot use Redis: refused", unready=True)
        self.report_at(0, CONNECTING_TO_REDIS)
        with capturedLogs() as events:
            self.report_at(1, refused)
            self.report_at(2, refused)
        self.assertEqual([event["log_level"] for event in events], [LogLevel.warn])

    def test_problem_is_listed_once_it_has_ended(self):
        self.report_at(10, DISK, CLOCK)
        self.report_at(11, structs.replace(DISK, message="still full"), CLOCK)
        self.report_at(17, CLOCK)
        (problem,) = self.successResultOf(self.list_problems()).problems
        self.assertEqual((problem.message, problem.ended_at_ms - problem.started_at_ms), ("still full", 7000))

    def test_short_wait_for_a_majority_is_listed_as_part_of_the_start(self):
        self.report_at(0, MAJORITY)
        self.report_at(5)
        (problem,) = self.node[HealthService].ended_problems()
        self.assertTrue(problem.at_start)

    def test_long_wait_for_a_majority_is_not_part_of_the_start(self):
        self.report_at(0, MAJORITY)
        self.report_at(100)
        (problem,) = self.node[HealthService].ended_problems()
        self.assertFalse(problem.at_start)

    def test_short_loss_of_the_majority_is_not_part_of_the_start(self):
        self.report_at(0)
        self.report_at(1, MAJORITY)
        self.report_at(5)
        (problem,) = self.node[HealthService].ended_problems()
        self.assertFalse(problem.at_start)

    def test_unreachable_member_is_listed_once_it_is_back(self):
        peers = [NodeInfo(2, 1)]
        startup = SimpleNamespace(is_finished=True)
        remote_nodes = SimpleNamespace(node_id=1, startup=startup, describe_peers=lambda: peers)
        self.patch(self.node[CoreService].hub, "remote_nodes", remote_nodes)
        cluster = SimpleNamespace(members=lambda: (1, 2, 3))
        self.patch(type(self.node.deployment), "cluster_backend", lambda deployment, node: cluster)
        health = self.node[HealthService]

        health.tick(10)
        peers.append(NodeInfo(3, 2))
        health.tick(30)

        (problem,) = health.ended_problems()
        self.assertEqual((problem.kind, problem.ended_at_ms - problem.started_at_ms), ("missing-node", 20_000))
        self.assertIn("node 3 cannot be reached", problem.message)

    def test_only_the_newest_ended_problems_are_remembered(self):
        for number in range(PROBLEMS_MAX + 1):
            self.report_at(2 * number, Problem("clock", str(number)))
            self.report_at(2 * number + 1)
        problems = self.successResultOf(self.list_problems()).problems
        self.assertEqual([problem.message for problem in problems], [str(n) for n in range(PROBLEMS_MAX, 0, -1)])
        self.assertEqual(len(self.node[HealthService].ended_problems()), PROBLEMS_MAX)

    def test_ended_problems_are_hidden_from_other_realms(self):
        self.failureResultOf(self.list_problems("tenant"), Denied)

    def test_metrics(self):
        self.reporter.current_problems = [DISK]
        lines = self.node[AdminService].metrics.encode_families()[0].decode().splitlines()
        for line in ('relay_problems{kind="disk"} 1.0', 'relay_problems{kind="clock"} 0.0', "relay_ready 0.0"):
            self.assertIn(line, lines)

    def test_advisory_problems_are_listed_without_failing_the_cluster_status(self):
        kinds = ("application", "capacity", "dropped", "durability", "threads")
        self.reporter.current_problems = [Problem(kind, kind) for kind in kinds]
        view = View(sees=ClusterShown(by="alone"), health=self.node[HealthService].summary())
        status = ClusterStatus(views=(view,)).finalized()
        self.assertEqual((status.well, status.troubles), (True, kinds))

    def test_problem_of_a_ready_node_fails_the_cluster_status(self):
        self.reporter.current_problems = [CLOCK]
        view = View(node="2", sees=ClusterShown(by="alone"), health=self.node[HealthService].summary())
        status = ClusterStatus(views=(view,)).finalized()
        self.assertEqual((status.well, status.troubles), (False, ("node 2: the clock is 3 s ahead",)))
