"""Tests that ``after_message`` sees each request with a token once, after it has been handled."""

from twisted.internet.defer import Deferred, fail, succeed
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.procedures import error_code_of
from relay.wire import kinds


class AfterTokenRequestTests(SynchronousTestCase):
    def setUp(self):
        self.seen = []
        self.core = Core(after_message=lambda session, message: self.seen.append(message.kind))
        self.ann = self.core.connect("ann")
        self.identity = self.ann.connection.session.identity

    def request(self, kind, verification):
        self.core.identify = lambda hello, peer: verification
        return self.ann.send(kind, "news" if kind == kinds.SUBSCRIBE else "", {"token": "t"})

    def test_hook_runs_after_the_verification_and_before_later_frames(self):
        for kind in (kinds.BIND, kinds.REFRESH, kinds.SUBSCRIBE):
            self.seen.clear()
            verification = Deferred()
            seq = self.request(kind, verification)
            self.ann.send(kinds.PUBLISH, "other", b"")
            self.assertEqual(self.seen, [])
            verification.callback(self.identity)
            self.assertEqual(self.ann.reply_to(seq).kind, kinds.REPLY)
            self.assertEqual(self.seen, [kind, kinds.PUBLISH])

    def test_hook_runs_for_a_token_that_is_rejected_later(self):
        verification = Deferred()
        seq = self.request(kinds.BIND, verification)
        verification.errback(errors.Unauthenticated("wrong token"))
        self.assertEqual(error_code_of(self.ann.reply_to(seq)), errors.Unauthenticated.code)
        self.assertEqual(self.seen, [kinds.BIND])

    def test_hook_runs_once_if_the_verification_does_not_wait(self):
        seq = self.request(kinds.BIND, succeed(self.identity))
        self.assertEqual(self.ann.reply_to(seq).kind, kinds.REPLY)
        self.assertEqual(self.seen, [kinds.BIND])

    def test_hook_runs_once_if_the_authenticator_has_a_bug(self):
        seq = self.request(kinds.BIND, fail(ZeroDivisionError()))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(error_code_of(self.ann.reply_to(seq)), errors.Refused.code)
        self.assertEqual(self.seen, [kinds.BIND])

    def test_hook_runs_last_if_before_message_waits_too(self):
        approval, verification = Deferred(), Deferred()
        self.core.hooks.before_message = lambda session, message: approval.addCallback(lambda _: message)
        self.request(kinds.SUBSCRIBE, verification)
        approval.callback(None)
        self.assertEqual(self.seen, [])
        verification.callback(self.identity)
        self.assertEqual(self.seen, [kinds.SUBSCRIBE])
