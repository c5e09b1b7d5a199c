"""Runs the code of the last release, from the repository's history, together with today's.

These are the combinations that ``docs/reference/compatibility.md`` promises. That a stopped node may skip releases is
shown by ``test_data_formats``, and ``test_older_versions`` has the earlier releases.
"""

import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import redis_upgrade, upgrade
from relay.test.support.fixtures.mixed_versions import ClientCase, RoomCase, output_of
from relay.test.support.paths import DATA, ROOT
from relay.test.support.releases import RELEASES, previous_python, sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import twistd_command


class PreviousClientTests(ClientCase):
    """The clients of the last release, with today's node."""

    def setUp(self):
        super().setUp()
        self.node.start()

    def test_python(self):
        self.check_python_client(sources_of(RELEASES[-1]))

    def test_javascript(self):
        self.check_javascript_client(sources_of(RELEASES[-1]))

    def test_go(self):
        self.check_go_client(sources_of(RELEASES[-1]))


class PreviousNodeTests(ClientCase):
    """Today's clients, with a node of the last release."""

    def setUp(self):
        super().setUp()
        self.node.inside = lambda _: twistd_command(self.node.file, previous_python())
        self.node.start()

    def test_node_does_not_run_todays_code(self):
        location = output_of(previous_python(), "-P", "-c", "import relay.tap; print(relay.tap.__file__)")
        self.assertIn(RELEASES[-1], location)

    def test_python(self):
        self.check_python_client(ROOT)

    def test_python_keys_and_locks(self):
        output = output_of(sys.executable, "-c", self.sample(6, "keys.py"))
        self.assertEqual(output, "80\nno other process is in this block\n")

    def test_javascript(self):
        self.check_javascript_client(ROOT)

    def test_go(self):
        self.check_go_client(ROOT)


class RoomTests(RoomCase):
    def test_across_an_old_and_a_new_node(self):
        self.check_match_across_nodes()


class RollingUpgradeTests(SynchronousTestCase):
    """The upgrade campaigns, from the last release."""

    def setUp(self):
        require("history")

    def test_every_recorded_release_is_listed(self):
        self.assertEqual(len(RELEASES), len(list(DATA.glob("public*.json"))))

    def test_cluster_loses_nothing(self):
        output_of(sys.executable, "-m", upgrade.__name__, "--python", previous_python(), "--rate=50", "--last-values")

    def test_nodes_on_redis_lose_nothing(self):
        require("redis-server")
        figures = redis_upgrade.campaign(previous_python(), hold_s=2, store_kind="redis")
        self.assertTrue(figures["ok"], figures)
