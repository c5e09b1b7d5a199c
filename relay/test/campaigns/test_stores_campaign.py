"""A short run of the ``stores`` campaign, in which every store must agree with the model."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.support.stores.command import run_campaign


class StoresCampaignTests(SynchronousTestCase):
    def test_every_store_agrees_with_the_model(self):
        require("redis-server")
        require("cc")
        performed = run_campaign("--examples=6", "--steps=25")
        self.assertGreater(performed["ack"], 0)
