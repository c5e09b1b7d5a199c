"""Tests for tokens and revocations on a node whose system clock differs from Redis's."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.core.auth.clock_skew import TOLERATED_S, ClockSkew
from relay.core.auth.revocation_entries import ALL_REALMS, Key
from relay.core.auth.revocation_sync import SWEEP_S
from relay.errors import LimitExceeded
from relay.node.redis.deployment import RedisDeployment
from relay.node.single_process import SingleProcess
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.credentials import CONFIG, Credentials, issuer, token
from relay.wire import kinds

DAY_S = 86_400


class SkewCase(SynchronousTestCase):
    """The hub's clock stands for Redis's, and the system clock is ``skew_s`` ahead of it."""

    def setUp(self):
        self.skew_s = 0
        self.core = Core(CONFIG)
        self.core.hub.clock_skew = ClockSkew(lambda: self.skew_s, TOLERATED_S)
        self.credentials = Credentials(Path(self.mktemp()), self.core)
        self.revocations = self.credentials.revocations
        self.redis_time = int(self.core.hub.unix_time())

    def accepts(self, **claims):
        self.client = FakeClient(self.core)
        self.client.send(kinds.HELLO, "", {"token": token("ann", **claims)}, seq=0)
        return self.client.peer.closed is None

    def sweep(self, after_s=0):
        self.core.wall_offset_s += after_s
        self.core.clock.advance(SWEEP_S)
        self.credentials.revocation_sync.poll(self.core.now)


class TokenTests(SkewCase):
    def test_token_that_has_expired_only_by_the_clock_of_redis_is_accepted(self):
        self.skew_s = -600
        self.assertTrue(self.accepts(exp=self.redis_time - 300))

    def test_its_session_lasts_as_long_as_the_system_clock_says(self):
        self.skew_s = -600
        self.accepts(exp=self.redis_time - 300)
        self.assertEqual(self.client.connection.session.identity.expires_at, self.redis_time + 300)

    def test_token_that_has_expired_only_by_the_system_clock_is_accepted(self):
        self.skew_s = 600
        self.assertTrue(self.accepts(exp=self.redis_time + 300))

    def test_token_that_has_expired_by_both_clocks_is_refused(self):
        self.skew_s = -600
        self.assertFalse(self.accepts(exp=self.redis_time - 601))

    def test_token_that_has_begun_by_either_clock_is_accepted(self):
        self.credentials.reload(jwt=issuer(age_s_max=300))
        for self.skew_s in (600, -600):
            later_time = self.redis_time + max(0, self.skew_s)
            self.assertTrue(self.accepts(nbf=later_time, iat=later_time), self.skew_s)

    def test_token_that_has_begun_by_neither_clock_is_refused(self):
        self.skew_s = 600
        self.assertFalse(self.accepts(nbf=self.redis_time + 601))

    def test_system_clock_that_is_far_behind_has_no_say(self):
        self.skew_s = -TOLERATED_S - 1
        self.assertFalse(self.accepts(exp=self.redis_time - 1))


class ToleranceTests(SkewCase):
    def configure(self, skew_s=-600, **redis):
        deployment = RedisDeployment(msgspec.convert({"redis": redis}, Config), SingleProcess())
        deployment.redis_clock = SimpleNamespace(follows_redis=True, skew_s=skew_s)
        self.core.hub.clock_skew = deployment.clock_skew
        self.credentials = Credentials(Path(self.mktemp()), self.core)

    def test_within_the_tolerance_the_system_clock_counts_too(self):
        self.configure(clock_tolerance_s=601)
        self.assertTrue(self.accepts(exp=self.redis_time - 300))

    def test_by_default_only_the_clock_of_redis_counts(self):
        self.configure()
        self.assertFalse(self.accepts(exp=self.redis_time - 300))
        self.assertTrue(self.accepts(exp=self.redis_time + 300))

    def test_by_default_a_revocation_covers_tokens_that_are_new_by_the_system_clock(self):
        self.configure(skew_s=600)
        self.credentials.revoke(user="ann")
        self.assertFalse(self.accepts(iat=self.redis_time + 599))

    def test_revocations_are_kept_for_nodes_that_tolerate_more(self):
        self.configure(clock_tolerance_s=0)
        self.assertEqual(self.core.hub.clock_skew.retention_s(), TOLERATED_S)

    def test_no_node_may_tolerate_more_than_that(self):
        self.assertRaises(msgspec.ValidationError, self.configure, clock_tolerance_s=TOLERATED_S + 1)


class RevocationTests(SkewCase):
    def test_no_skew_ever_revives_a_revoked_token(self):
        claims = {"jti": "stolen", "exp": self.redis_time + 60}
        self.credentials.revoke(token="stolen", expires_at=claims["exp"])
        while len(self.revocations):
            self.assertLess(self.core.hub.unix_time(), claims["exp"] + TOLERATED_S)
            self.skew_s = 0
            self.sweep(after_s=60)
            for self.skew_s in (-DAY_S, -TOLERATED_S, -600, 600, DAY_S):
                self.assertFalse(self.accepts(**claims), self.skew_s)

    def test_revocation_outlasts_a_clock_of_redis_that_is_far_ahead_for_a_while(self):
        claims = {"jti": "stolen", "exp": self.redis_time + 3600}
        self.credentials.revoke(token="stolen", expires_at=claims["exp"])
        self.skew_s = -DAY_S
        self.sweep(after_s=DAY_S)
        self.skew_s = 0
        self.sweep(after_s=-DAY_S)
        self.assertFalse(self.accepts(**claims))

    def test_deletion_by_another_node_does_not_revive_a_token(self):
        self.skew_s = -600
        claims = {"jti": "stolen", "exp": self.redis_time - 300}
        self.credentials.revoke(token="stolen", expires_at=claims["exp"])
        self.revocations.confirm_expiry(Key(ALL_REALMS, token="stolen"))
        self.assertFalse(self.accepts(**claims))

    def test_row_of_a_lapsed_entry_is_not_written_again(self):
        self.credentials.revoke(token="lapsed", expires_at=self.redis_time - 300)
        self.credentials.revoke(token="current", expires_at=self.redis_time + 300)
        written = []
        tables = SimpleNamespace(
            synchronize=lambda: succeed(None), put=lambda table, row, value: succeed(written.append(row))
        )
        self.core.add_collaborators(shared_tables=tables)
        sync = self.credentials.revocation_sync
        sync._check_later(entry.key for entry in self.revocations)
        sync.poll(self.core.now)
        self.assertEqual(written, [Key(ALL_REALMS, token="current").row_name])

    def test_revocation_of_a_user_covers_tokens_that_are_new_by_the_system_clock(self):
        self.skew_s = 600
        self.credentials.revoke(user="ann")
        self.assertFalse(self.accepts(iat=self.redis_time + 599))

    def test_logout_covers_tokens_up_to_the_time_of_the_issuer(self):
        self.skew_s = 600
        self.credentials.revoke(user="ann", issuer_time_us=(self.redis_time + 300) * 1_000_000)
        self.assertFalse(self.accepts(iat=self.redis_time + 299))
        self.assertTrue(self.accepts(iat=self.redis_time + 301))

    def test_system_clock_that_is_far_ahead_locks_nobody_out(self):
        self.skew_s = DAY_S
        self.credentials.revoke(user="ann")
        self.assertTrue(self.accepts(iat=self.redis_time + 1))

    def test_lapsed_entries_have_a_limit_of_their_own(self):
        self.credentials.reload(revocations_max=1)
        self.credentials.revoke(token="first", expires_at=self.redis_time - 60)
        self.credentials.revoke(token="second", expires_at=self.redis_time - 60)
        self.assertRaises(LimitExceeded, self.credentials.revoke, token="third")
