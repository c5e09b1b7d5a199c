"""Tests the trace of a durable publication in a real cluster, whose history delivers its events itself."""

import json
import urllib.request

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.tools.console_world import BOSS, CONFIG, Talker, operate

SETTINGS = CONFIG | {"channels": [{"pattern": "ledger", "history": {"kind": "durable"}}]}


class DurableTraceTests(SynchronousTestCase):
    def test_publication_is_shown_as_stored(self):
        cluster = ClusterProcesses(3, **SETTINGS)
        self.addCleanup(cluster.close)
        for member in cluster.nodes.values():
            member.start()
        node = cluster.nodes[1]
        wait_until(lambda: operate(node, "cluster.status", {})["well"], interval_s=0.2)
        publisher = Talker(node.stream, "ann")
        self.addCleanup(publisher.close)

        headers = {"Authorization": f"Bearer {BOSS}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"{node.page}api/v1/trace", b'{"channel": "ledger"}', headers)
        with urllib.request.urlopen(request, timeout=30) as stream:
            publisher.ask(kind="publish", name="ledger", body=1)
            traces = (json.loads(line.removeprefix(b"data:")) for line in stream if line.startswith(b"data:"))
            runs = ([(step["step"], step.get("count", 0)) for step in trace["steps"]] for trace in traces)
            steps = next(steps for steps in runs if ("accepted", 0) in steps)

        self.assertEqual(steps[:2], [("accepted", 0), ("stored", 1)])
