"""Tests that query a real three-node cluster through HTTP, the command line, ``$admin`` and the console."""

from __future__ import annotations

import atexit
import contextlib
import functools
import http.client
import json
import os
import queue
import signal
import socket
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, forking
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.tools.console_world import BOSS, CONFIG, Talker, operate, sign_in

TIMEOUT_S = 1.0
CHANNELS = [{"pattern": "kept.*", "history": {"kind": "durable"}}]
PRESS = """
const button = [...document.querySelectorAll(arguments[0])].find((each) =>
  !each.disabled && each.textContent === arguments[1]);
button?.click();
return Boolean(button);
"""
USERS = {1: "ann", 2: "bob", 3: "eve"}
ON_ALL = {"1": 1, "2": 1, "3": 1}
TRANSFER_RACES = (
    http.HTTPStatus.CONFLICT,  # The nodes balance the leaders too, and have already made the same transfer.
    http.HTTPStatus.SERVICE_UNAVAILABLE,  # The group is between two leaders.
    http.HTTPStatus.GATEWAY_TIMEOUT,  # A transfer gets two election timeouts, which a busy machine can miss.
)


class SharedCluster:
    """The nodes, and a client on each that is subscribed to three channels. All tests share them."""

    def __init__(self) -> None:
        settings: dict[str, Any] = {**CONFIG, "channels": CHANNELS}
        settings["api"] = {**settings["api"], "nodes_timeout_s": TIMEOUT_S}
        self.nodes = ClusterProcesses(3, 1, **settings)
        atexit.register(self.nodes.close)
        for node in USERS:
            self.nodes.nodes[node].start()
        self.clients = {node: Talker(self.nodes.nodes[node].stream, user, "phone") for node, user in USERS.items()}
        for node in USERS:
            wait_until(partial(self.try_subscribe, node))
            wait_until(partial(self.reaches_all_nodes, node))

    def try_subscribe(self, node: int) -> bool:
        """Subscribe a node's client, and return whether that worked. The durable channel needs a leader first."""
        client = self.clients[node]
        return all(client.ask(kind="subscribe", name=name)["kind"] == "reply" for name in ("probe", "room", "kept.1"))

    def reaches_all_nodes(self, node: int) -> bool:
        return bool(self.ask(node, "node.show", node="all")["sessions"] == len(USERS))

    def ask(self, at: int, operation: str, /, **request: Any) -> Any:
        return operate(self.nodes.nodes[at], operation, request)


world = functools.cache(SharedCluster)


class NodesTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.world = world()
        for client in self.world.clients.values():
            client.tell(kind="ping")  # keeps the idle clients connected

    def test_all_front_ends_give_same_list(self):
        listing = self.world.ask(1, "session.list")
        listed = {session["node"]: session["user"] for session in listing["sessions"]}
        self.assertEqual(listed, {"1": "ann", "2": "bob", "3": "eve"})
        self.assertEqual(listing["answered"], 3)
        self.assertEqual(listing["missing"], [])
        command = [os.path.join(os.path.dirname(sys.executable), "relay"), "user", "list"]
        text = forking.run([*command, "--url", self.world.nodes.url(2)], check=True).stdout
        self.assertEqual([line.split()[0] for line in text.splitlines()], ["user", *USERS.values()])
        reply = self.world.clients[3].ask(kind="pull", name="$admin.channel.list", body={"search": "room"})
        (room,) = reply["body"]["channels"]
        self.assertEqual((room["members"], sorted(room["nodes"])), (3, ["1", "2", "3"]))
        self.assertEqual(self.world.ask(1, "node.config", node="2")["file"], str(self.world.nodes.nodes[2].file))

    def test_queue_is_managed_from_any_node(self):
        for number in range(3):
            self.world.ask(number + 1, "push", name="job", queue="jobs", text=str(number))
        for node in USERS:
            (row,) = self.world.ask(node, "queue.list", pattern="jobs")["queues"]
            self.assertEqual((row["waiting"], len(row["nodes"])), (3, 1))
            self.assertEqual(len(self.world.ask(node, "queue.peek", queue="jobs")["messages"]), 3)
        self.world.ask(2, "queue.purge", queue="jobs")

    def test_trace_spans_all_nodes(self):
        with self.follow(3, channel="**") as traces:
            wait_until(partial(self.is_tracing_everywhere, traces))
            for channel in ("room", "kept.1"):
                self.world.clients[1].ask(kind="publish", name=channel, body="hi")
                trace = traces.take(lambda trace: trace["kind"] == "publish" and trace["name"] != "probe", 30)
                self.assertEqual((trace["name"], trace["node"], deliveries_by_node(trace)), (channel, "1", ON_ALL))

    def is_tracing_everywhere(self, traces: Traces) -> bool:
        """Return whether all nodes are tracing yet."""
        self.world.clients[1].ask(kind="publish", name="probe", body="hi")
        try:
            return deliveries_by_node(traces.take(lambda trace: trace["kind"] == "publish", 3)) == ON_ALL
        except queue.Empty:
            return False

    def follow(self, node: int, **query: str) -> Traces:
        return Traces(self.world.nodes.nodes[node].page, query)

    def test_unresponsive_node_is_reported_in_time(self):
        os.kill(self.world.nodes.nodes[3].pid, signal.SIGSTOP)
        try:
            began = time.monotonic()
            listing = self.world.ask(1, "user.list")
            self.assertLess(time.monotonic() - began, TIMEOUT_S + 2)
            self.assertEqual([row["user"] for row in listing["users"]], ["ann", "bob"])
            self.assertEqual((listing["answered"], [row["node"] for row in listing["missing"]]), (2, ["3"]))
            self.check_console_reports_missing_node()
        finally:
            os.kill(self.world.nodes.nodes[3].pid, signal.SIGCONT)
        wait_until(lambda: self.world.ask(1, "user.list")["answered"] == 3)

    def test_console_changes_cluster_membership(self) -> None:
        """Node 4 is added, promoted and removed through a follower's console, and each change is logged."""
        require("chromium")
        # The others remember the fourth node for a while, so later tests need a cluster of their own.
        self.addCleanup(world.cache_clear)
        self.addCleanup(self.world.nodes.close)
        nodes = self.world.nodes.nodes
        leader = wait_until(lambda: next((int(row["node"]) for row in self.members() if row["leads"]), 0))
        follower = leader % 3 + 1
        self.assertIn("is a member already", self.error_of(follower, "cluster.add", leader))
        self.assertIn("node 4 is not a learner", self.error_of(follower, "cluster.promote", 4))
        self.assertIn("node 4 is not a member", self.error_of(follower, "cluster.remove", 4))
        nodes[4].start()
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        sign_in(tab, nodes[follower], "cluster")
        self.change_membership(tab, "Add …", "non-voting member", "learner")
        self.change_membership(tab, "Promote …", "will have 4 voters, and writes will need 3 of them.", "voter")
        follower = wait_until(self.stable_leader) % 3 + 1
        sign_in(tab, nodes[follower], "cluster")
        # A learner has that button, too, with another dialog: the page must know of the vote.
        tab.wait(lambda: "voter" in tab.texts("tbody tr:has([data-row='4']) td.node"))
        self.change_membership(tab, "Remove …", "will have 3 voters, and writes will need 2 of them.", "")
        log_line = 'cluster.remove {"realm":"default","node":4}: done'  # may be logged after node 1 shows it
        nodes[follower].wait_until(lambda: log_line in nodes[follower].log)
        forwarded = 'cluster.remove {"node":4}: done'
        wait_until(
            lambda: any(f"via another node: {forwarded}" in nodes[number].log for number in USERS)
        )  # by the current leader
        nodes[4].close()

    def stable_leader(self) -> int:
        """Return the leader of the key-value group, or 0 until leadership is balanced and that leader is not node 4."""
        groups = self.world.ask(1, "cluster.show")["groups"]
        if len({row["leader"] for row in groups if row["leader"]}) < len(groups):
            return 0
        keys, other = (next(row for row in groups if bool(row["slots"]) == slots) for slots in (False, True))
        if keys["leader"] != "4":
            return int(keys["leader"])
        for group, node in ((keys, other["leader"]), (other, "4")):
            try:
                self.world.ask(1, "cluster.transfer", group=group["group"], node=int(node))
            except urllib.error.HTTPError as error:
                if error.code not in TRANSFER_RACES:
                    raise
                break  # The caller looks at the leaders again.
        return 0

    def members(self) -> Any:
        return self.world.ask(1, "cluster.show")["nodes"]

    def error_of(self, at: int, operation: str, node: int) -> str:
        with self.assertRaises(urllib.error.HTTPError) as caught:
            self.world.ask(at, operation, node=node)
        self.assertEqual(caught.exception.code, 409)
        return str(json.load(caught.exception)["detail"])

    def change_membership(self, tab: browsers.Tab, label: str, says: str, member: str) -> None:
        """Press a button in node 4's row until the change takes effect, because the node may need to catch up."""

        def pressed() -> bool:
            if tab.driver.execute_script(PRESS, "tbody tr:has([data-row='4']) button", label):
                self.assertIn(says, tab.one("dialog").text)
                tab.one("dialog button.main").click()
                tab.wait(lambda: not tab.texts("dialog"))
                time.sleep(0.2)
            return bool(next(row["member"] for row in self.members() if row["node"] == "4") == member)

        wait_until(pressed)

    def check_console_reports_missing_node(self) -> None:
        require("chromium")
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        sign_in(tab, self.world.nodes.nodes[1], "sessions")
        tab.wait(lambda: "2 of 3 nodes answered" in tab.one(".under").text)
        self.assertIn("Node", tab.texts("thead th"))


class Traces:
    """Reads a node's traces as server-sent events."""

    def __init__(self, page: str, query: dict[str, str]) -> None:
        headers = {"Authorization": f"Bearer {BOSS}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"{page}api/v1/trace", json.dumps(query).encode(), headers)
        self._response = urllib.request.urlopen(request, timeout=30)
        self._socket = socket.socket(fileno=os.dup(self._response.fileno()))
        self._traces: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def take(self, matches: Callable[[Any], bool], wait_s: float) -> Any:
        """Return the next matching trace. Raise ``queue.Empty`` if nothing arrives for ``wait_s``."""
        while not matches(trace := self._traces.get(timeout=wait_s)):
            pass
        return trace

    def _read(self) -> None:
        with contextlib.suppress(http.client.IncompleteRead):  # it is cut off at the end
            for line in self._response:
                if line.startswith(b"data: "):
                    self._traces.put(json.loads(line[6:]))

    def __enter__(self) -> Traces:
        return self

    def __exit__(self, *error: object) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.join()
        self._socket.close()
        self._response.close()


def deliveries_by_node(trace: Any) -> dict[str, int]:
    return {step["node"]: step["count"] for step in trace["steps"] if step["step"] == "delivered"}
