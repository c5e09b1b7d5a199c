"""Tests the warning about a revocation that misses a user in another realm."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.credentials import Credentials, issuer, token
from relay.test.support.fixtures.links import capture_log_lines


class RevocationTests(SynchronousTestCase):
    def log_after_revoking(self, user, key_realm):
        node = Credentials(self.mktemp())
        node.reload(jwt=issuer(realm_claim="realm"))
        node.core.connect(token=token("ann", realm="acme"))
        lines = capture_log_lines(self)
        self.successResultOf(
            node.dispatcher.execute_by_name(
                "token.revoke", {"user": user, "issuer_time_us": int(node.core.hub.unix_time() * 1_000_000)}, key_realm
            )
        )
        return "\n".join(lines)

    def test_user_of_another_realm(self):
        self.assertIn("logged in to the realm 'acme'", self.log_after_revoking("ann", "default"))

    def test_user_who_is_logged_in_nowhere(self):
        self.assertNotIn("acme", self.log_after_revoking("bob", "default"))

    def test_key_of_a_tenant(self):
        self.assertNotIn("acme", self.log_after_revoking("ann", "globex"))
