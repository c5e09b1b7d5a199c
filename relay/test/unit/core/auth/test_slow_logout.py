"""Tests for subscriptions that arrive while a logout is being written to disk, so that the session is still open."""

from twisted.internet.defer import Deferred, ensureDeferred

from relay.core.auth.revocations import Revocations
from relay.errors import Unauthenticated, Unavailable
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.token import SECRET

CHANNEL = "private.ann"


class SlowLogoutTests(InProcessCase):
    def setUp(self):
        self.start(auth={"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0}]})
        self.endings = []
        self.operator = self.connect()
        self.ann = self.connect_outside(token=self.sign)

    def sign(self, **claims):
        now = self.hub.unix_time()
        return token("ann", {}, iat=now, exp=now + 600, **claims)

    def begin_logout(self):
        """Log Ann out, and return a Deferred that stands for the write to disk."""
        writing = Deferred()
        patch = self.patch(Revocations, "save", lambda _: writing)
        self.pass_time(0.1)
        request = {"user": "ann", "issuer_time_us": int(self.hub.unix_time() * 1_000_000)}
        ensureDeferred(self.operator.call("$admin.token.revoke", request))
        self.pass_time(0.1)
        patch.restore()
        return writing

    def subscribe(self, client, source):
        self.wait(client.subscribe(CHANNEL, token=source, on_end=self.endings.append))

    def is_subscribed(self):
        return any(CHANNEL in session.subscriptions for session in self.hub.sessions.values())

    def test_subscription_whose_new_token_is_overtaken_returns(self):
        overtaken = Deferred()
        answers = [self.sign(channel=CHANNEL), overtaken]
        self.subscribe(self.ann, lambda: answers.pop(0) if answers else self.sign(channel=CHANNEL))
        self.begin_logout().callback(None)
        self.wait_until(lambda: not answers)

        revoked = self.sign(channel=CHANNEL)
        writing = self.begin_logout()
        overtaken.callback(revoked)
        self.pass_time(3)
        self.assertFalse(self.is_subscribed())

        writing.callback(None)
        self.wait_until(lambda: self.endings or self.is_subscribed())
        self.assertEqual(self.endings, [])

    def test_revoked_token_is_refused_for_now(self):
        revoked = self.sign(channel=CHANNEL)
        self.addCleanup(self.begin_logout().callback, None)
        refusal = self.assertRaises(Unavailable, self.subscribe, self.ann, revoked)
        self.assertTrue(refusal.temporary)
        self.assertFalse(self.is_subscribed())

    def test_revoked_token_is_refused_for_good_after_a_new_login(self):
        revoked = self.sign(channel=CHANNEL)
        self.addCleanup(self.begin_logout().callback, None)
        later = self.connect_outside(token=self.sign())
        self.assertRaises(Unauthenticated, self.subscribe, later, revoked)

    def test_later_token_is_accepted(self):
        self.addCleanup(self.begin_logout().callback, None)
        self.subscribe(self.ann, self.sign(channel=CHANNEL))
        self.assertTrue(self.is_subscribed())
