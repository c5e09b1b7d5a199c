"""Pins the texts of errors that released nodes and clients compare. Never edit a text here to make a test pass."""

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config._credentials import CREDENTIAL_KINDS
from relay.wire import contracts, pinned_errors

CHALLENGE = "the session is connected; confirm that its client is still waiting at 12.5"


class ReleasedTextTests(SynchronousTestCase):
    def assert_pinned(self, constant, text, matches, error_class):
        """Check that today's nodes send ``text``, and tell it from other errors of its class."""
        self.assertEqual(constant, text)
        self.assertTrue(matches(error_class(text)))
        self.assertFalse(matches(error_class("another reason")))

    def assert_pinned_in_frame(self, constant, text, matches, error_class):
        self.assert_pinned(constant, text, lambda error: matches(error.code, f"procedure p: {error}"), error_class)
        self.assertFalse(matches(errors.Denied.code, text))

    def test_not_seated(self):
        """``relay-rooms.js`` compares this text too."""
        sent = pinned_errors.NOT_SEATED.format(room="game.a")
        text = "this session is not in game.a"
        self.assert_pinned(sent, text, lambda error: pinned_errors.is_not_seated(error, "game.a"), errors.NotFound)

    def test_tunnel_taken_over(self):
        text = "another client of this user has taken the name"
        self.assert_pinned(pinned_errors.TUNNEL_TAKEN_OVER, text, pinned_errors.is_tunnel_taken_over, errors.Conflict)

    def test_logout(self):
        """The Go client compares these texts too."""
        matches = pinned_errors.is_logout
        self.assert_pinned(pinned_errors.TOKENS_REVOKED, "tokens were revoked", matches, errors.Unauthenticated)
        self.assert_pinned(pinned_errors.LOGGED_OUT, "the user has logged out", matches, errors.Unauthenticated)
        self.assertFalse(matches(errors.Unauthenticated("the token was revoked")))

    def test_unknown_queue_command(self):
        sent = pinned_errors.UNKNOWN_QUEUE_COMMAND
        self.assert_pinned(sent, "op must be one of", pinned_errors.is_unknown_queue_command, errors.BadBody)

    def test_session_not_here(self):
        text = "the session is not here"
        self.assert_pinned(pinned_errors.SESSION_NOT_HERE, text, pinned_errors.is_session_not_here, errors.NoReceiver)

    def test_session_overtaken(self):
        text = "the session has gone on over a later connection"
        self.assert_pinned(pinned_errors.SESSION_OVERTAKEN, text, pinned_errors.is_session_overtaken, errors.Conflict)

    def test_challenge(self):
        self.assertEqual(pinned_errors.format_challenge(12.5), CHALLENGE)
        self.assertEqual(pinned_errors.parse_challenge(errors.Unavailable(CHALLENGE)), 12.5)

    def test_other_error_is_no_challenge(self):
        self.assertIsNone(pinned_errors.parse_challenge(errors.Unavailable("another reason")))

    def test_policy_conflict(self):
        text = "share it by the policy"
        self.assert_pinned_in_frame(contracts.OTHER_POLICY, text, pinned_errors.is_policy_conflict, errors.Conflict)

    def test_all_providers_busy(self):
        text = "all providers answer as many calls as they take at a time"
        matches = pinned_errors.are_all_providers_busy
        self.assert_pinned_in_frame(contracts.ALL_BUSY, text, matches, errors.LimitExceeded)

    def test_all_providers_declined(self):
        text = "all its providers have said that they cannot answer now"
        matches = pinned_errors.have_all_providers_declined
        self.assert_pinned_in_frame(contracts.ALL_DECLINED, text, matches, errors.NoProvider)

    def test_kinds_of_credentials(self):
        """``admin/static/page.js`` looks for these words in a refused login."""
        self.assertIn("signed tokens", CREDENTIAL_KINDS["jwt"])
        self.assertIn("passwords", CREDENTIAL_KINDS["static"])
