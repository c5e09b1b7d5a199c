"""A short run of the cluster backup campaign."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.cluster_backup import Load, campaign


class ClusterBackupTests(SynchronousTestCase):
    def test_acknowledged_data_survives_restore_into_five_nodes_and_recovery_from_one(self):
        figures = campaign(Load(messages=400, size=100, pause_s=0.25))
        self.assertTrue(figures["ok"], figures)
        self.assertGreater(figures["acknowledged during the backup"], 0)
