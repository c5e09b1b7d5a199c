"""Tests, in Chromium, that the console's figures cover all nodes of a real cluster or say which ones they cover."""

import signal
import time

from twisted.trial.unittest import SynchronousTestCase

from relay.node._outages import DURATION_S_MIN
from relay.node.service import TICK_S
from relay.test.support.accessibility import violations
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import DESKTOP, PHONE, Tab
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.tools.console_world import CONFIG, Talker, operate, sign_in


class ClusterConsoleTests(SynchronousTestCase):
    def setUp(self):
        require("chromium", "npm")
        # The clients do not answer pings, so the heartbeat must outlast a test.
        cluster = ClusterProcesses(3, **CONFIG, timing={"heartbeat_s": 600})
        self.addCleanup(cluster.close)
        self.nodes = cluster.nodes
        for number, node in self.nodes.items():
            node.config["node_name"] = f"n{number}"
            node.start()
        wait_until(lambda: operate(self.nodes[1], "cluster.status", {})["well"], interval_s=0.2)
        self.tab = Tab()
        self.addCleanup(self.tab.close)

    def connect_to_each_node(self):
        clients = [Talker(node.stream, f"user{number}") for number, node in self.nodes.items()]
        for client in clients:
            self.addCleanup(client.close)
        return clients

    def test_sessions_show_the_names_of_their_nodes(self):
        self.connect_to_each_node()
        sign_in(self.tab, self.nodes[1], "sessions")
        self.tab.wait(lambda: sorted(self.tab.texts("tbody td.node")) == ["n1 (1)", "n2 (2)", "n3 (3)"])

    def test_log_and_console_give_the_same_name_for_each_id(self):
        sign_in(self.tab, self.nodes[1], "cluster")
        self.tab.wait(lambda: len(self.tab.texts("td[data-title=ID] code")) == 3)
        names = self.tab.texts("[data-part=health] tbody .cell")
        ids = self.tab.texts("td[data-title=ID]")
        for node, name, node_id in zip(self.nodes.values(), names, ids, strict=True):
            self.assertIn(f"node {node_id} is running (pid {node.pid}) as {name}", node.log)

    def test_trace_adds_up_the_deliveries_of_all_nodes(self):
        clients = self.connect_to_each_node()
        for client in clients:
            self.assertEqual(client.ask(kind="subscribe", name="room")["kind"], "reply")
        sign_in(self.tab, self.nodes[1], "trace?channel=room")

        def is_total_shown():
            clients[0].ask(kind="publish", name="room", body="hi")
            return "delivered to 3 sessions on 3 nodes" in self.tab.texts(".ways .end")

        wait_until(is_total_shown, interval_s=0.5)

    def test_paused_node_is_named_and_later_listed_as_an_ended_problem(self):
        sign_in(self.tab, self.nodes[1], "cluster")
        self.tab.wait(lambda: "n3 (3)" in self.tab.texts("[data-part=links] .who"))
        self.nodes[3].signal(signal.SIGSTOP)
        try:
            wait_until(
                lambda: "node n3 (3) does not answer: this node has no link to it" in self.tab.texts(".banner p")
            )
            time.sleep(DURATION_S_MIN + TICK_S)
        finally:
            self.nodes[3].signal(signal.SIGCONT)

        def ended_kinds():
            return [problem["kind"] for problem in operate(self.nodes[1], "problem.list", {"node": "n1"})["problems"]]

        wait_until(lambda: "missing-node" in ended_kinds(), interval_s=0.2)

        self.tab.driver.execute_script("location.hash = '#/overview'")
        self.tab.wait(lambda: any(self.tab.texts(".ended summary")))
        self.tab.one(".ended summary").click()
        wait_until(lambda: "reported by n1 (1), n2 (2) · missing-node" in "".join(self.tab.texts(".ended small")))

    def test_figures_say_that_a_dead_node_is_missing(self):
        self.nodes[3].signal(signal.SIGKILL)
        sign_in(self.tab, self.nodes[1], "overview")
        self.tab.wait(lambda: "2 of 3 nodes answered" in self.tab.one(".head .under").text)
        self.assertIn("this one is n1 (1)", self.tab.one(".head .under").text)
        self.tab.wait(lambda: "Sum over 2 nodes" in self.tab.texts("h2"))

        self.tab.driver.execute_script("location.hash = '#/cluster'")
        self.tab.wait(lambda: {"no answer" in lag for lag in self.tab.texts("td[data-title=Lag]")} == {True})
        self.tab.wait(lambda: self.tab.texts("td[data-title='Round trip']")[2] == "\N{EN DASH}")
        self.assert_drawing_shows_the_dead_node()
        self.assert_dialog_says_how_to_force_a_removal()

    def assert_drawing_shows_the_dead_node(self):
        tab = self.tab
        tab.wait(lambda: sorted(tab.texts(".topology .role")) == ["leader", "unreachable", "voter"])
        tab.wait(lambda: [len(tab.texts(f".topology .link.{state}")) for state in ("up", "broken")] == [1, 2])
        self.assertRegex(tab.one(".topology figcaption").text, r"3\)? is unreachable")
        for size in (PHONE, DESKTOP):
            tab.resize(*size)
            self.assertEqual((violations(tab), tab.scrolls_sideways()), ([], False))

    def assert_dialog_says_how_to_force_a_removal(self):
        tab = self.tab
        tab.driver.execute_script("document.querySelector('[data-part=links] button:enabled').click()")
        tab.wait(lambda: bool(tab.texts("dialog code")))
        self.assertRegex(tab.texts("dialog code")[0], r"^relay cluster remove --node [12] --force$")


class RedisConsoleTests(SynchronousTestCase):
    def test_silent_node_is_reported_after_it_has_left_the_lists(self):
        require("chromium", "npm")
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        survivor, lost = [NodeProcess(CONFIG | {"redis": {"address": redis.address}}) for _ in range(2)]
        for node in (survivor, lost):
            self.addCleanup(node.close)
            node.start()
        tab = Tab()
        self.addCleanup(tab.close)
        sign_in(tab, survivor, "cluster")
        tab.wait(lambda: "2 of 2 nodes up" in "".join(tab.texts(".head .under")))

        lost.signal(signal.SIGKILL)
        wait_until(lambda: len(tab.texts("[data-part=links] .who")) == 1, interval_s=0.2)
        tab.wait(lambda: "1 node up and at least 1 missing" in "".join(tab.texts(".head .under")))
        tab.wait(lambda: "has gone silent" in "".join(tab.texts(".topology p")))
