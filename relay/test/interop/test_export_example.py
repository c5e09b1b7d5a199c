"""Runs ``docs/examples/export`` in Chromium, on a cluster of three nodes."""

import shutil
from urllib.parse import unquote

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.backend import Backend
from relay.test.support.doc_samples import DOCS, samples
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.cluster_processes import ClusterProcesses

EXAMPLE = DOCS / "examples" / "export"
FAILOVER_S = 90
KEY = "relay_" + "k" * 43


class ExportTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        require("chromium")
        settings = yaml.safe_load((EXAMPLE / "relay.yaml").read_text())
        (listener,) = settings.pop("listeners")
        settings["api"] = {"keys": [{"name": "test", "role": "read", "hash": hash_of(KEY)}]}
        # The Autobahn page's job outlasts the longest call.
        cluster = ClusterProcesses(limits={"deadline_s_default": 3, "deadline_s_max": 3}, **settings)
        self.addCleanup(cluster.close)
        self.nodes = cluster.nodes
        for node in self.nodes.values():
            shutil.copytree(EXAMPLE, node.folder, dirs_exist_ok=True)
            node.config["listeners"][0]["http"] = listener["http"]
            node.start()
        self.tab = browsers.Tab()
        self.addCleanup(self.tab.close)

    def queue_leader(self):
        """Return the node that leads the queue, once the consumers of all nodes have reached it."""
        with Backend(self.nodes[1].page, api_key=KEY) as backend:

            def settled_queues():
                return [queue for queue in backend.request("queue.list")["queues"] if queue["consumers"] == 3]

            (queue,) = wait_until(settled_queues, "the queue's consumers", interval_s=0.2)
        return self.nodes[int(queue["nodes"][0])]

    def open_page(self, node):
        self.tab.driver.get(node.page)
        self.tab.wait(self.tab.one("[name=begin]").is_enabled)

    def export(self, first, last):
        for name, value in (("first", first), ("last", last)):
            self.tab.one(f"[name={name}]").clear()
            self.tab.one(f"[name={name}]").send_keys(str(value))
        self.tab.one("[name=begin]").click()

    def wait_for_progress(self):
        self.tab.wait(lambda: 0 < self.tab.one("progress").get_property("value") < 100)

    def wait_for_state(self, state):
        self.tab.wait(lambda: self.tab.texts("output") == [state], FAILOVER_S)

    def follow_with_autobahn(self):
        """Follow the page's job with the code from the guide, and return the last status."""
        (guide,) = [each.code for each in samples(DOCS / "guides" / "long-jobs.md") if "receive_progress" in each.code]
        run = self.tab.driver.execute_script
        run((npm.packages(npm.AUTOBAHN) / "autobahn-browser" / "autobahn.min.js").read_text())
        run("window.statuses = []; const show = (status) => statuses.push(status);" + guide)
        self.tab.wait(lambda: run("return statuses.at(-1)?.state") == "done")
        return run("return statuses.at(-1)")

    def test_page_learns_the_end_of_every_job(self):
        """The steps share one test, because starting a cluster for each would be slow."""
        self.open_page(self.queue_leader())
        self.export(1, 600)
        self.wait_for_progress()
        self.tab.driver.refresh()
        self.wait_for_progress()
        self.tab.one("[name=cancel]").click()
        self.wait_for_state("cancelled")

        self.export(0, 1)
        self.wait_for_state("dead")

        self.export(1, 50)
        self.wait_for_progress()
        self.assertEqual(len(self.follow_with_autobahn()["result"]["csv"].splitlines()), 50)
        self.tab.driver.execute_script("sessionStorage.clear()")

        leader = self.queue_leader()
        self.open_page(next(node for node in self.nodes.values() if node is not leader))
        self.export(1, 40)
        self.wait_for_progress()
        leader.kill()
        self.wait_for_state("done")
        self.assertEqual(unquote(self.tab.one("a").get_attribute("href")).splitlines()[-1], "40,0.025")
