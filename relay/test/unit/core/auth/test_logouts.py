"""Tests that old logouts make space for new ones."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.errors import LimitExceeded
from relay.test.support.fixtures.credentials import Credentials

HOUR_S = 3600
TWO_DAYS_S = 48 * HOUR_S


def revoked_users(credentials):
    return {revocation.user for revocation in credentials.revocations}


class LogoutTests(SynchronousTestCase):
    def setUp(self):
        self.directory = self.mktemp()
        self.credentials = Credentials(self.directory)
        self.credentials.reload(revocations_max=2)

    def log_out(self, *users, interval_s=TWO_DAYS_S):
        core = self.credentials.core
        for user in users:
            self.credentials.revoke(user=user, issuer_time_us=int(core.hub.unix_time() * 1_000_000))
            core.wall_offset_s += interval_s

    def test_oldest_logout_is_evicted(self):
        self.log_out("ann", "bob", "ann", "cy")
        self.assertEqual(revoked_users(self.credentials), {"ann", "cy"})

    def test_eviction_survives_a_restart(self):
        self.log_out("ann", "bob", "cy")
        restarted = Credentials(self.directory)
        self.assertEqual(list(restarted.revocations), list(self.credentials.revocations))

    def test_recent_logout_is_kept(self):
        self.log_out("ann", "bob", interval_s=HOUR_S)
        self.assertRaises(LimitExceeded, self.log_out, "cy")

    def test_revocation_by_an_operator_is_kept(self):
        self.log_out("ann")
        self.credentials.revoke(user="ann")
        self.log_out("ann", "bob", "cy")
        self.assertEqual(revoked_users(self.credentials), {"ann", "cy"})
