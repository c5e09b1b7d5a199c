"""Samples of the outbox's campaigns."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import outbox_transactions
from relay.test.campaigns.postgres_outbox import campaign, parse_options


class OutboxCampaignTests(SynchronousTestCase):
    def test_each_committed_row_is_stored_once_through_a_pooler(self):
        statistics = campaign(parse_options(["--rows=1500", "--writers=3", "--kills=2", "--pooler"]))
        self.assertTrue(statistics["ok"], statistics)

    def test_each_committed_effect_happens_once_through_kills_and_failovers(self):
        statistics = outbox_transactions.campaign(outbox_transactions.parse_options(["--faults=9"]))
        self.assertTrue(statistics["ok"], statistics)
