"""``relay queue purge --pattern`` against a node."""

import contextlib
import json
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.base import PAGE_MAX
from relay.test.support.neighbours.connection import Connection, frame
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess


class PatternTests(SynchronousTestCase):
    def purge(self, *options):
        command = [sys.executable, "-m", "relay", "queue", "purge", "--json", "--url", self.node.tcp, *options]
        result = forking.run(command, timeout=TIMEOUT_S)
        self.assertEqual(result.returncode, 0, result.stderr)
        return sorted(json.loads(line)["queue"] for line in result.stdout.splitlines())

    def test_execute_purges_what_the_dry_run_has_listed(self):
        permissions = {"push": ["**"], "call": ["$admin.**"]}
        self.node = NodeProcess({"auth": {"anonymous": {"permissions": permissions}}})
        self.addCleanup(self.node.close)
        self.node.start()
        users = sorted(f"nobody-{number}" for number in range(PAGE_MAX + 1))
        with contextlib.closing(Connection(self.node.stream, "")) as client:
            client.start_all(frame("push", "note", 1, user=user, level=1) for user in (*users, "bob"))
            client.request(frame("push", "job", 1, queue="nobody"))

        selection = ("--pattern", "$inbox.**", "--search", "nobody")
        inboxes = [f"$inbox.{user}" for user in users]
        self.assertEqual(self.purge(*selection), inboxes)
        self.assertEqual(self.purge(*selection, "--execute"), inboxes)
        self.assertEqual(self.purge("--pattern", "$inbox.**"), ["$inbox.bob"])
