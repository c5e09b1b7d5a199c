"""A short sample of the outbox campaign."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.postgres_outbox import campaign, parse_options


class OutboxCampaignTests(SynchronousTestCase):
    def test_each_committed_row_is_stored_once_through_a_pooler(self):
        statistics = campaign(parse_options(["--rows=1500", "--writers=3", "--kills=2", "--pooler"]))
        self.assertTrue(statistics["ok"], statistics)
