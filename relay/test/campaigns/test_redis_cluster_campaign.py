"""A short run of the ``redis_cluster`` campaign."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.redis_cluster import campaign


class RedisClusterCampaignTests(SynchronousTestCase):
    def test_failover_and_resharding_leave_no_unreported_gap(self):
        figures = campaign(channels=20, slots=50, fill=150)
        self.assertTrue(figures["ok"], figures)
        for name in ("rolled back by the failover", "client: gaps reported", "channels that moved"):
            self.assertGreater(figures[name], 0, figures)
        self.assertGreater(min(figures["shard keys, filled"]), 60, figures)
