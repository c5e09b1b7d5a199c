"""Tests that a single node keeps its users' server-side subscriptions across a restart."""

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.test.support.servers.node_process import WAIT_S, NodeProcess

PLUGIN = """
class Club:
    name = "club"

    def start(self, node):
        self.node = node

    def stop(self):
        for channel in ("kept", "left"):
            self.node.subscribe_user("default", "ann", channel)
        self.node.unsubscribe_user("default", "ann", "left")
"""


class RestartTests(SynchronousTestCase):
    def start(self, **settings):
        self.node = NodeProcess({"store": {"kind": "sqlite"}, "api": {"this_machine": "admin"}, **settings})
        self.addCleanup(self.node.close)
        (self.node.folder / "club.py").write_text(PLUGIN)
        self.node.start()

    def request(self, operation, **fields):
        with Backend(self.node.page, timeout_s=WAIT_S) as backend:
            return backend.request(operation, user="ann", **fields)

    def channels(self):
        return {membership["channel"] for membership in self.request("user.show").get("memberships", ())}

    def test_one_process(self):
        self.start()
        for channel in ("kept", "left"):
            self.request("channel.subscribe", channel=channel)
        self.request("channel.unsubscribe", channel="left")
        self.node.kill()
        self.node.start()
        self.assertEqual(self.channels(), {"kept"})

    def test_workers(self):
        self.start(workers=2, handlers={"plugins": ["club:Club"]})
        self.request("channel.subscribe", channel="news")
        self.restart()
        self.assertEqual(self.channels(), {"kept", "news"})

    def test_last_changes_of_a_plugin_are_stored(self):
        self.start(handlers={"plugins": ["club:Club"]})
        self.restart()
        self.assertEqual(self.channels(), {"kept"})

    def restart(self):
        self.node.stop()
        self.assertNotIn("Traceback", self.node.log)
        self.node.start()
