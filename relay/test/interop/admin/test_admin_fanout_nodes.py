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
import subprocess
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
from relay.test.support.servers import browsers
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


class World:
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
            wait_until(partial(self.subscribed, node))
            wait_until(partial(self.complete, node))

    def subscribed(self, node: int) -> bool:
        """Whether the client there gets its channels; the last one waits for the cluster."""
        client = self.clients[node]
        return all(client.ask(kind="subscribe", name=name)["kind"] == "reply" for name in ("probe", "room", "kept.1"))

    def complete(self, node: int) -> bool:
        """Whether a node hears from all others."""
        return bool(self.ask(node, "node.show", node="all")["sessions"] == len(USERS))

    def ask(self, at: int, operation: str, /, **request: Any) -> Any:
        """The reply of a node."""
        return operate(self.nodes.nodes[at], operation, request)


world = functools.cache(World)


class NodesTests(SynchronousTestCase):
    """What an operator sees of all of them."""

    def setUp(self) -> None:
        self.world = world()
        for each in self.world.clients.values():
            each.tell(kind="ping")  # who says nothing for long is taken to be gone

    def test_all_front_ends_give_same_list(self):
        """The same list over HTTP, by command and as a client, from any node."""
        found = self.world.ask(1, "session.list")
        listed = {each["node"]: each["user"] for each in found["sessions"]}
        self.assertEqual((listed, found["answered"], found["missing"]), ({"1": "ann", "2": "bob", "3": "eve"}, 3, []))
        command = [os.path.join(os.path.dirname(sys.executable), "relay"), "user", "list"]
        text = subprocess.run(
            [*command, "--url", self.world.nodes.url(2)], capture_output=True, text=True, check=True
        ).stdout
        self.assertEqual([line.split()[0] for line in text.splitlines()], ["user", *USERS.values()])
        reply = self.world.clients[3].ask(kind="pull", name="$admin.channel.list", body={"search": "room"})
        (room,) = reply["body"]["channels"]
        self.assertEqual((room["members"], sorted(room["nodes"])), (3, ["1", "2", "3"]))
        self.assertEqual(self.world.ask(1, "node.config", node="2")["file"], str(self.world.nodes.nodes[2].file))

    def test_queue_is_managed_from_any_node(self):
        """It is one row, whichever node leads it, and can be looked into and emptied from each."""
        for number in range(3):
            self.world.ask(number + 1, "push", name="job", queue="jobs", text=str(number))
        for node in USERS:
            (row,) = self.world.ask(node, "queue.list", pattern="jobs")["queues"]
            self.assertEqual((row["waiting"], len(row["nodes"])), (3, 1))
            self.assertEqual(len(self.world.ask(node, "queue.peek", queue="jobs")["messages"]), 3)
        self.world.ask(2, "queue.purge", queue="jobs")

    def test_trace_spans_all_nodes(self):
        """A publication is one trace with its steps on all nodes: also where its log brings it there."""
        with self.follow(3, channel="**") as traces:
            wait_until(partial(self.followed_everywhere, traces))
            for channel in ("room", "kept.1"):
                self.world.clients[1].ask(kind="publish", name=channel, body="hi")
                shown = traces.take(lambda each: each["kind"] == "publish" and each["name"] != "probe", 30)
                self.assertEqual((shown["name"], shown["node"], delivered(shown)), (channel, "1", ON_ALL))

    def followed_everywhere(self, traces: Traces) -> bool:
        """Whether all nodes follow by now: it takes a moment, and longer while links are made anew."""
        self.world.clients[1].ask(kind="publish", name="probe", body="hi")
        try:
            return delivered(traces.take(lambda each: each["kind"] == "publish", 3)) == ON_ALL
        except queue.Empty:
            return False

    def follow(self, node: int, **wanted: str) -> Traces:
        """Traces that a node shows."""
        return Traces(self.world.nodes.nodes[node].page, wanted)

    def test_unresponsive_node_is_reported_in_time(self):
        """A node that does not answer is named within the time; it is there again afterwards."""
        os.kill(self.world.nodes.nodes[3].pid, signal.SIGSTOP)
        try:
            began = time.monotonic()
            found = self.world.ask(1, "user.list")
            self.assertLess(time.monotonic() - began, TIMEOUT_S + 2)
            self.assertEqual([each["user"] for each in found["users"]], ["ann", "bob"])
            self.assertEqual((found["answered"], [each["node"] for each in found["missing"]]), (2, ["3"]))
            self.see_in_console()
        finally:
            os.kill(self.world.nodes.nodes[3].pid, signal.SIGCONT)
        wait_until(lambda: self.world.ask(1, "user.list")["answered"] == 3)

    def test_console_changes_cluster_membership(self) -> None:
        """A node is added, gets a vote and is removed on the console of one that does not lead; each dialog says what
        it means, and each change has its line in the log."""
        require("chromium")
        # The others remember the fourth node for a while, so later tests need a cluster of their own.
        self.addCleanup(world.cache_clear)
        self.addCleanup(self.world.nodes.close)
        nodes = self.world.nodes.nodes
        leader = wait_until(lambda: next((int(each["node"]) for each in self.members() if each["leads"]), 0))
        follower = leader % 3 + 1
        for change, why in (("add", "is a member already"), ("promote", "is not a learner")):
            self.assertIn(why, self.refused(follower, f"cluster.{change}", leader))
        self.assertIn("node 4 is not a member", self.refused(follower, "cluster.remove", 4))
        nodes[4].start()
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        sign_in(tab, nodes[follower], "cluster")
        self.change(tab, "Add …", "non-voting member", "learner")
        self.change(tab, "Promote …", "will have 4 voters, and writes will need 3 of them.", "voter")
        follower = wait_until(self.leader_at_rest) % 3 + 1
        sign_in(tab, nodes[follower], "cluster")
        # A learner has that button, too, with another dialog: the page must know of the vote.
        tab.wait(lambda: "voter" in tab.texts("tbody tr:has([data-row='4']) td.node"))
        self.change(tab, "Remove …", "will have 3 voters, and writes will need 2 of them.", "")
        done = 'cluster.remove {"node":4}: done'  # written after the first node may show it
        nodes[follower].wait_until(lambda: done in nodes[follower].log)
        wait_until(lambda: any(f"via another node: {done}" in nodes[each].log for each in USERS))  # who leads by now
        nodes[4].close()

    def leader_at_rest(self) -> int:
        """Who leads the keys, once four voters have spread the four groups, and that is not node 4; 0 before."""
        groups = self.world.ask(1, "cluster.show")["groups"]
        if len({each["leader"] for each in groups if each["leader"]}) < len(groups):
            return 0
        keys, other = (next(each for each in groups if bool(each["slots"]) == slots) for slots in (False, True))
        if keys["leader"] != "4":
            return int(keys["leader"])
        for group, node in ((keys, other["leader"]), (other, "4")):
            try:
                self.world.ask(1, "cluster.transfer", group=group["group"], node=int(node))
            except urllib.error.HTTPError as error:
                # A transfer gets two election timeouts, which a busy machine can miss. The caller asks again.
                if error.code != http.HTTPStatus.GATEWAY_TIMEOUT:
                    raise
                break
        return 0

    def members(self) -> Any:
        """The nodes as the first one sees them."""
        return self.world.ask(1, "cluster.show")["nodes"]

    def refused(self, at: int, operation: str, node: int) -> str:
        """Why a change is not made."""
        with self.assertRaises(urllib.error.HTTPError) as caught:
            self.world.ask(at, operation, node=node)
        self.assertEqual(caught.exception.code, 409)
        return str(json.load(caught.exception)["detail"])

    def change(self, tab: browsers.Tab, label: str, says: str, member: str) -> None:
        """Press a button of node 4's row until what it asks for is so: a node may have to catch up first."""

        def pressed() -> bool:
            if tab.driver.execute_script(PRESS, "tbody tr:has([data-row='4']) button", label):
                self.assertIn(says, tab.one("dialog").text)
                tab.one("dialog button.main").click()
                tab.wait(lambda: not tab.texts("dialog"))
                time.sleep(0.2)
            return bool(next(each["member"] for each in self.members() if each["node"] == "4") == member)

        wait_until(pressed)

    def see_in_console(self) -> None:
        """The list says so, too, and where each row is."""
        require("chromium")
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        sign_in(tab, self.world.nodes.nodes[1], "sessions")
        tab.wait(lambda: "2 of 3 nodes answered" in tab.one(".under").text)
        self.assertIn("Node", tab.texts("thead th"))


class Traces:
    """Server-sent events, one after the other."""

    def __init__(self, page: str, wanted: dict[str, str]) -> None:
        headers = {"Authorization": f"Bearer {BOSS}", "Content-Type": "application/json"}
        asked = urllib.request.Request(f"{page}api/v1/trace", json.dumps(wanted).encode(), headers)
        self._answer = urllib.request.urlopen(asked, timeout=30)
        self._socket = socket.socket(fileno=os.dup(self._answer.fileno()))
        self._found: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def take(self, wanted: Callable[[Any], bool], wait_s: float) -> Any:
        """The next one that is ``wanted``. Raises ``queue.Empty`` when nothing comes for ``wait_s``."""
        while not wanted(found := self._found.get(timeout=wait_s)):
            pass
        return found

    def _read(self) -> None:
        with contextlib.suppress(http.client.IncompleteRead):  # it is cut off at the end
            for line in self._answer:
                if line.startswith(b"data: "):
                    self._found.put(json.loads(line[6:]))

    def __enter__(self) -> Traces:
        return self

    def __exit__(self, *error: object) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.join()
        self._socket.close()
        self._answer.close()


def delivered(shown: Any) -> dict[str, int]:
    """To how many sessions, by node."""
    return {each["node"]: each["count"] for each in shown["steps"] if each["step"] == "delivered"}
