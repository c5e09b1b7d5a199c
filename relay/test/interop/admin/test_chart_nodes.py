"""Tests the charts' past, and ``relay status``, on node processes that are restarted and killed."""

import json

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.test.support.polling import wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import CONFIG, VIEWER, Talker, operate

SETTINGS = CONFIG | {"timing": {"heartbeat_s": 600}}  # The clients do not answer pings.


def sessions_by_time(node):
    """Return the number of sessions at each second of the charts, or None in a gap."""
    charts = operate(node, "node.charts", {})
    (values,) = [series["values"] for series in charts["series"] if series["figure"] == "sessions"]
    first_s = charts["end_at_ms"] // 1000 - len(values) + 1
    return {first_s + at: None if at in charts["gaps"] else value for at, value in enumerate(values)}


def events(node):
    return [mark["event"] for mark in operate(node, "node.charts", {})["marks"]]


def status(node, *options):
    return CliRunner().invoke(cli, ["status", "--url", node.page, *options])


class SingleNodeTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess(SETTINGS)
        self.addCleanup(self.node.close)
        self.node.start()

    def test_restarted_node_has_its_past_and_marks(self):
        self.addCleanup(Talker(self.node.stream, "ann").close)
        operate(self.node, "node.reload", {})
        wait_until(lambda: "reload" in events(self.node) and 1 in sessions_by_time(self.node).values(), interval_s=0.5)
        before = sessions_by_time(self.node)

        self.node.stop()
        self.node.start()
        wait_until(lambda: events(self.node)[-2:] == ["stop", "start"], interval_s=0.5)
        self.assertLessEqual(before.items(), sessions_by_time(self.node).items())

    def test_status_names_a_dead_letter_if_it_has_a_key(self):
        worker = Talker(self.node.stream, "worker")
        self.addCleanup(worker.close)
        worker.ask(kind="consume", name="parcels")
        operate(self.node, "enqueue", {"queue": "parcels", "text": "tea"})
        worker.ask(kind="nack", name="parcels", offset=worker.hear("push")["offset"], body={"dead": True})

        self.assertIn("needs attention: queue parcels has 1 dead letter\n", status(self.node, "--token", VIEWER).output)
        self.assertIn("were not checked: pass an API key", status(self.node).output)


class ClusterTests(SynchronousTestCase):
    def setUp(self):
        cluster = ClusterProcesses(3, **SETTINGS)
        self.addCleanup(cluster.close)
        nodes = cluster.nodes
        for node in nodes.values():
            node.start()
        wait_until(lambda: operate(nodes[1], "cluster.status", {})["well"], interval_s=0.2)
        (leader,) = [int(each["node"]) for each in operate(nodes[1], "cluster.show", {})["nodes"] if each["leads"]]
        self.leader = nodes[leader]
        self.followers = [node for node in nodes.values() if node is not self.leader]

    def test_killed_leader_stays_in_the_past_and_is_named_by_status(self):
        for number in range(6):
            self.addCleanup(Talker(self.leader.stream, f"user{number}").close)
        first, second = self.followers
        wait_until(lambda: list(sessions_by_time(first).values()).count(6) >= 15, interval_s=0.5)
        # On a busy machine, a node may record its newest seconds late.
        before = dict(list(sessions_by_time(first).items())[:-10])

        self.leader.kill()
        for node in self.followers:
            wait_until(lambda node=node: {"stop", "failover"} <= set(events(node)), interval_s=0.5)
            self.assertLessEqual(before.items(), sessions_by_time(node).items())
            self.assertEqual(max(operate(node, "node.figures", {"node": "all"})["sessions"]), 6)

        wait_until(lambda: status(second).exit_code == 0, interval_s=0.5)
        result = status(second, "--token", VIEWER, "--json")
        self.assertIn("does not answer", "".join(json.loads(result.output)["attention"]))
        self.assertEqual(result.exit_code, 0)
