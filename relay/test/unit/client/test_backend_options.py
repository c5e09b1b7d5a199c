"""A misspelt option of a back end, an outbox or a token is an error at the call."""

import asyncio
from unittest.mock import Mock

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema import messages
from relay.backend import AsyncBackend, Backend, Outbox, _options
from relay.errors import BadBody, ConfigError

SECRET = "s" * 32
MISSPELLINGS = (("publish", "retain", "retained"), ("push", "levle", "level"), ("enqueue", "delay", "delay_s"))


class MessageOptionTests(SynchronousTestCase):
    def assert_refuses_misspellings(self, sender, run=lambda result: None):
        for method, wrong, right in MISSPELLINGS:
            with self.assertRaisesRegex(BadBody, f"{method} has no option {wrong}; did you mean {right}"):
                run(getattr(sender, method)("name", 1, **{wrong: 1}))

    def test_back_end_sends_nothing(self):
        backend = Backend()
        backend.request = Mock(side_effect=AssertionError)
        self.assert_refuses_misspellings(backend)

    def test_asynchronous_back_end_sends_nothing(self):
        backend = AsyncBackend()
        backend.request = Mock(side_effect=AssertionError)
        self.assert_refuses_misspellings(backend, asyncio.run)

    def test_outbox_writes_nothing(self):
        connection = Mock()
        self.assert_refuses_misspellings(Outbox(connection))
        self.assertEqual(connection.mock_calls, [])

    def test_option_that_resembles_none_gets_the_list(self):
        with self.assertRaisesRegex(BadBody, "its options are codec, conflation_key"):
            Outbox(Mock()).publish("news", 1, zzz=1)

    def test_options_are_the_fields_of_the_api(self):
        for options, request, positional in (
            (_options.PUBLISH, messages.Publish, "channel"),
            (_options.PUSH, messages.Push, "name"),
            (_options.ENQUEUE - {"delay_s"}, messages.EnqueueRequest, "queue"),
        ):
            self.assertEqual(options, set(request.__struct_fields__) - {positional, "realm", "body", "text", "data"})


class ClaimTests(SynchronousTestCase):
    def setUp(self):
        self.backend = Backend(secret=SECRET)

    def test_misspelling_is_refused(self):
        for wrong, right in (("permission", "permissions"), ("lifetime", "lifetime_s"), ("relm", "realm")):
            with self.assertRaisesRegex(ConfigError, f"token has no option {wrong}; did you mean {right}"):
                self.backend.token("ann", **{wrong: 5})

    def test_misspelling_in_a_subscription_token_is_refused(self):
        with self.assertRaisesRegex(ConfigError, "did you mean publish"):
            self.backend.subscription_token("ann", "chat", publsh=True)

    def test_own_claim_as_a_keyword_names_the_step(self):
        self.assertRaisesRegex(ConfigError, "in the dictionary `claims`", self.backend.token, "ann", email="a@b")

    def test_own_and_known_claims_are_signed(self):
        options = {"claims": {"plan": "gold"}, "realm": "acme"}
        for token in (self.backend.token("ann", **options), self.backend.subscription_token("ann", "chat", **options)):
            claims = jwt.decode(token, jwt.Key.load(SECRET, "HS256"))
            self.assertEqual((claims["plan"], claims["realm"]), ("gold", "acme"))
