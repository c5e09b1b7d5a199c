"""A short run of the ``bridge_faults`` campaign that injects each fault once."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.bridge_faults import FAULTS, broker_campaign, is_ok, redis_campaign, sink_campaign


class BridgeCampaignTests(SynchronousTestCase):
    def test_redis_faults_lose_nothing(self):
        """Every acknowledged publication is stored once, and no client is disconnected."""
        rows = redis_campaign(len(FAULTS), list(FAULTS), seed=2, pace=0.3)
        self.assertEqual([row["fault"] for row in rows], list(FAULTS))
        self.assertTrue(is_ok(rows), rows)
        for row in rows:
            self.assertGreaterEqual(row["acknowledged"], 200)
            self.assertGreaterEqual(row["delivered"], 2 * row["acknowledged"])  # a subscriber on each node

    def test_nats_faults_lose_nothing(self):
        rows = broker_campaign("nats", 1, ["killed"], seed=2, pace=0.3)
        self.assertEqual([row["way"] for row in rows], ["in", "queue out", "out", "bus"])
        self.assertTrue(is_ok(rows), rows)

    def test_killed_node_forwards_every_durable_publication_once(self):
        (row,) = sink_campaign(2, ["killed"], seed=2)
        self.assertEqual((row["acknowledged"], row["delivered"]), (200, 200))
        self.assertTrue(is_ok([row]), row)

    def test_publications_survive_redis_bus_outage(self):
        rows = broker_campaign("redis", 1, ["killed"], seed=2, pace=0.3)
        self.assertEqual([(row["way"], row["acknowledged"] > 0) for row in rows], [("bus", True)])
        self.assertTrue(is_ok(rows), rows)
