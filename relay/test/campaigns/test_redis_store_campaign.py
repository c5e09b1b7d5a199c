"""A short run of the ``redis_store`` campaign."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.redis_store import campaign, parse_options


class RedisStoreCampaignTests(SynchronousTestCase):
    def test_nothing_acknowledged_is_lost(self):
        arguments = "--publications 0 --jobs 0 --replacements 1 --failovers 1 --slots 100 --burst 1 --valkey"
        figures = campaign(parse_options(arguments.split()))
        self.assertTrue(figures["ok"], figures)
        self.assertGreater(figures["retries"], 0, figures)
