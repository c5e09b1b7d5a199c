"""A short sample of the Celery campaign."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.celery_kills import campaign


class CeleryKillsTests(SynchronousTestCase):
    def test_every_confirmed_task_runs(self):
        self.assertEqual(campaign(rounds=3)["lost"], [])
