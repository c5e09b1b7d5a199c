"""Pins the texts of errors that clients compare. Never edit a text here to make a test pass."""

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config._credentials import CREDENTIAL_KINDS
from relay.wire import pinned_errors


class ReleasedTextTests(SynchronousTestCase):
    def assert_pinned(self, constant, text, matches, error_class):
        """Check that today's nodes send ``text``, and tell it from other errors of its class."""
        self.assertEqual(constant, text)
        self.assertTrue(matches(error_class(text)))
        self.assertFalse(matches(error_class("another reason")))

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

    def test_kinds_of_credentials(self):
        """``admin/static/page.js`` looks for these words in a refused login."""
        self.assertIn("signed tokens", CREDENTIAL_KINDS["jwt"])
        self.assertIn("passwords", CREDENTIAL_KINDS["static"])
