"""Tests for the HTTP hooks, on a simulated clock."""

from __future__ import annotations

import json

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.rejection_log import RejectionLog
from relay.config import Config
from relay.config.auth import Auth, Jwt
from relay.core.auth.chain import AuthenticatorChain
from relay.core.http_hooks.refresh import RENEWAL_S_MIN, RETRY_S
from relay.node.checks.config import problems
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.logins import JWT
from relay.test.support.fixtures.token import SECRET, sign
from relay.wire import kinds
from relay.wire.handshake import Resume


def config_with_hook(event, **options):
    settings = {
        "auth": {"jwt": [JWT | {"leeway_s": 0}]},
        "channels": [{"pattern": "room.*", "history": {}}],
        "http_hooks": [{"event": event, "url": "http://127.0.0.1:1/", "names": ["room.*"], **options}],
    }
    return msgspec.convert(settings, Config)


class HookCase(SynchronousTestCase):
    event = ""

    def setUp(self):
        self.node = ConfiguredCore(config_with_hook(self.event, pending_max=1))
        self.core = self.node.core
        self.ann = self.connect("ann")

    def connect(self, user, **claims):
        return self.core.connect(token=sign({"sub": user, **claims}))

    def assert_result(self, client, expected):
        """Check the error name of the client's last request, which is "ok" for a success."""
        self.assertEqual(client.reply_to(client.seq).get(kinds.ERROR_NAME, "ok"), expected)


class SubscribeTests(HookCase):
    event = "subscribe"

    def subscribe(self, status=200, **response):
        self.ann.send(kinds.SUBSCRIBE, "room.1")
        self.node.respond(status, **response)

    def test_approval(self):
        self.subscribe()
        self.assert_result(self.ann, "ok")
        request = self.node.last_request()
        self.assertEqual((request["event"], request["user"], request["name"]), ("subscribe", "ann", "room.1"))

    def test_rejection(self):
        self.subscribe(403)
        self.assert_result(self.ann, "denied")

    def test_unusable_response_is_a_temporary_error(self):
        for status, body in ((500, b"{}"), (302, b""), (200, b"<html>"), (200, b"false"), (200, b" " * 70_000)):
            seq = self.ann.send(kinds.SUBSCRIBE, "room.1")
            self.node.agent.answer(status, body)
            self.assert_result(self.ann, "unavailable")
            self.assertTrue(self.ann.reply_to(seq).get(kinds.TEMPORARY))

    def test_timeout_fails_only_that_request(self):
        slow = self.ann.send(kinds.SUBSCRIBE, "room.1")
        self.ann.send(kinds.SUBSCRIBE, "news")
        self.core.pass_time(6)
        self.assertTrue(self.ann.reply_to(slow).get(kinds.TEMPORARY))
        self.assert_result(self.ann, "ok")

    def test_concurrency_is_bounded(self):
        bob = self.connect("bob")
        self.ann.send(kinds.SUBSCRIBE, "room.1")
        bob.send(kinds.SUBSCRIBE, "room.1")
        self.assert_result(bob, "unavailable")
        self.assertEqual(len(self.node.agent.seen), 1)

    def test_pattern_cannot_bypass_the_hook(self):
        for kind, name in ((kinds.SUBSCRIBE, "**"), (kinds.SUBSCRIBE, "$group.g.*.1"), (kinds.LAST_VALUES, "*.1")):
            self.ann.send(kind, name)
            self.assert_result(self.ann, "denied")

    def test_reading_without_a_subscription_needs_approval(self):
        for kind in (kinds.HISTORY, kinds.PRESENCE, kinds.LAST_VALUES):
            self.ann.send(kind, "room.1")
            self.node.respond(403)
            self.assert_result(self.ann, "denied")

    def test_subscription_token_replaces_the_hook(self):
        self.ann.send(kinds.SUBSCRIBE, "room.1", {"token": sign({"sub": "ann", "channel": "room.1"})})
        self.assert_result(self.ann, "ok")

    def test_login_token_does_not_replace_the_hook(self):
        self.ann.send(kinds.SUBSCRIBE, "room.1", {"token": sign({"sub": "ann"})})
        self.assert_result(self.ann, "denied")

    def test_approval_expires(self):
        self.subscribe(expires_in_s=2)
        self.core.pass_time(3)
        self.assertEqual([message.name for message in self.ann.receive(kinds.UNSUBSCRIBE)], ["room.1"])

    def test_approval_of_a_shared_subscription_expires(self):
        self.ann.send(kinds.SUBSCRIBE, "$group.g.room.1")
        self.node.respond(expires_in_s=2)
        self.core.pass_time(3)
        self.assertEqual([message.name for message in self.ann.receive(kinds.UNSUBSCRIBE)], ["$group.g.room.1"])

    def test_approval_ends_when_the_user_changes(self):
        self.subscribe()
        self.ann.send(kinds.BIND, "", {"token": sign({"sub": "bob"})})
        self.assertEqual([message.name for message in self.ann.receive(kinds.UNSUBSCRIBE)], ["room.1"])


class PublishTests(HookCase):
    event = "publish"

    def publish(self, status=200, **response):
        self.ann.send(kinds.SUBSCRIBE, "room.1")
        self.ann.send(kinds.PUBLISH, "room.1", {"text": "hi"})
        self.node.respond(status, **response)
        self.core.store()
        return self.ann.receive(kinds.EVENT)

    def test_body_is_replaced(self):
        (event,) = self.publish(body="edited")
        self.assertEqual(self.node.last_request()["body"], {"text": "hi"})
        self.assertEqual((event.body, event.get(kinds.OFFSET)), (b'"edited"', 1))

    def test_rejected_publication_is_not_delivered(self):
        self.assertEqual(self.publish(403), [])

    def test_skip_history(self):
        (event,) = self.publish(skip_history=True)
        self.assertIsNone(event.get(kinds.OFFSET))

    def test_base64_format_sends_the_bytes_of_a_text(self):
        node = ConfiguredCore(config_with_hook("publish", format="centrifugo-base64"))
        client = node.core.connect(token=sign({"sub": "ann"}))
        client.send(kinds.PUBLISH, "room.1", b"hi", codec=kinds.TEXT)
        self.assertEqual(node.last_request()["b64data"], "aGk=")

    def test_waiting_goodbye_discards_the_will(self):
        self.ann.send(kinds.SUBSCRIBE, "wills")
        bob = self.connect("bob")
        bob.send(kinds.WILL, "wills", delay_ms=0)
        bob.send(kinds.PUBLISH, "room.1")
        bob.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL}, seq=0)
        bob.disconnect()
        self.assertEqual(self.ann.receive(kinds.EVENT), [])

    def test_binary_body_is_sent_in_base64(self):
        self.ann.send(kinds.PUBLISH, "room.1", b"\xff")
        self.assertEqual(self.node.last_request()["body_base64"], "/w==")

    def test_permissions_are_checked_first(self):
        bob = self.connect("bob", permissions={})
        bob.send(kinds.PUBLISH, "room.1")
        self.assert_result(bob, "denied")
        self.assertEqual(self.node.agent.seen, [])

    def test_only_matching_channels_are_selected(self):
        self.assertTrue(self.core.hooks.selects(kinds.PUBLISH, "room.1"))
        self.assertFalse(self.core.hooks.selects(kinds.PUBLISH, "news"))


class CallTests(HookCase):
    event = "call"

    def call(self, status=200, **response):
        seq = self.ann.send(kinds.PULL, "room.create", [1])
        self.node.respond(status, **response)
        return self.ann.reply_to(seq)

    def test_result(self):
        self.assertEqual(json.loads(self.call(body={"id": 7}).body), {"id": 7})

    def test_application_error(self):
        self.assertEqual(self.call(error={"code": 1234}).get(kinds.ERROR_CODE), 1234)

    def test_outcome_of_a_failure_is_unknown(self):
        self.assertEqual(self.call(500).get(kinds.OUTCOME), "unknown")

    def test_other_procedure_has_no_provider(self):
        self.ann.send(kinds.PULL, "other")
        self.assert_result(self.ann, "no_provider")

    def test_client_cannot_take_over_the_procedure(self):
        self.ann.send(kinds.REGISTER, "*.create")
        self.assert_result(self.ann, "conflict")


class RefreshTests(HookCase):
    event = "refresh"

    def setUp(self):
        super().setUp()
        self.bob = self.connect("bob", exp=self.core.hub.unix_time() + 12)
        self.core.pass_time(7)

    def test_session_is_extended(self):
        self.node.respond(expires_in_s=100)
        self.core.pass_time(7)
        self.assertEqual(self.bob.receive(kinds.GOODBYE), [])

    def test_response_replaces_the_meta(self):
        self.node.respond(expires_in_s=100, meta={"plan": "free"})
        self.assertEqual(self.bob.connection.session.identity.meta, {"plan": "free"})

    def test_rejected_session_expires(self):
        self.node.respond(403)
        self.core.pass_time(7)
        self.assertEqual(self.bob.goodbye().reason, kinds.EXPIRED)

    def test_failed_request_is_repeated(self):
        self.node.respond(500)
        self.core.pass_time(RETRY_S + 1)
        self.node.respond(expires_in_s=100)
        self.core.pass_time(3)
        self.assertEqual(self.bob.receive(kinds.GOODBYE), [])

    def assert_not_extended(self):
        self.node.respond(expires_in_s=100)
        self.core.pass_time(7)
        self.assertEqual(self.bob.goodbye().reason, kinds.EXPIRED)

    def test_token_whose_key_was_replaced_is_not_extended(self):
        issuer = Jwt(algorithms=("HS256",), secret=SECRET[::-1])
        chain = AuthenticatorChain(Auth(jwt=(issuer,)), self.core.clock, None, None, (), self.core.hub.unix_time)
        self.core.sessions.rights.reviewers[""] = chain.revalidate
        self.assert_not_extended()

    def test_operator_overrides_a_request_in_flight(self):
        self.core.sessions.tokens.expire(self.bob.connection.session, within_s=60)
        self.assert_not_extended()

    def test_hook_is_not_asked_after_an_operator_demands_a_new_token(self):
        self.core.sessions.tokens.expire(self.ann.connection.session, within_s=2)
        self.core.pass_time(3)
        self.assertEqual(self.node.last_request()["user"], "bob")
        self.assertEqual(self.ann.goodbye().reason, kinds.EXPIRED)

    def test_new_token_can_be_extended_again(self):
        self.node.respond(expires_in_s=100)
        self.core.sessions.tokens.expire(self.ann.connection.session, within_s=2)
        self.ann.send(kinds.REFRESH, "", {"token": sign({"sub": "ann", "exp": self.core.hub.unix_time() + 12})})
        self.core.pass_time(7)
        self.assertEqual(self.node.last_request()["user"], "ann")


class EmptyRefreshApprovalTests(SynchronousTestCase):
    def log_in(self, hook_format="relay", remaining_s=12, age_s=None):
        """Log in, and wait until the hook has been asked."""
        self.node = ConfiguredCore(config_with_hook("refresh", format=hook_format))
        now = self.node.core.hub.unix_time()
        claims = {} if age_s is None else {"iat": now - age_s}
        self.client = self.node.core.connect(token=sign({"sub": "ann", "exp": now + remaining_s, **claims}))
        self.node.core.pass_time(remaining_s / 2 + 0.2)

    def remaining_s(self):
        return self.client.connection.session.identity.expires_at - self.node.core.hub.unix_time()

    def test_renews_the_time_that_the_login_gave(self):
        for age_s in (None, 588):
            self.log_in(age_s=age_s)
            self.node.respond()
            self.assertAlmostEqual(self.remaining_s(), 12, delta=0.5)

    def test_login_just_before_the_expiry_gets_the_shortest_renewal(self):
        self.log_in(remaining_s=1)
        self.node.respond()
        self.assertAlmostEqual(self.remaining_s(), RENEWAL_S_MIN, delta=0.5)

    def test_renews_the_lifetime_that_the_hook_gave_last(self):
        self.log_in()
        self.node.respond(expires_in_s=20)
        self.node.core.pass_time(11)
        self.node.respond()
        self.assertAlmostEqual(self.remaining_s(), 20, delta=0.5)

    def test_session_expires_once_the_hook_rejects_it(self):
        self.log_in()
        self.node.respond()
        self.node.core.pass_time(7)
        self.node.respond(403)
        self.node.core.pass_time(7)
        self.assertEqual(self.client.goodbye().reason, kinds.EXPIRED)

    def test_ends_the_expiry_in_centrifugos_format(self):
        self.log_in("centrifugo")
        self.node.respond(result={})
        self.assertIsNone(self.client.connection.session.identity.expires_at)


class ForwardedHeaderTests(SynchronousTestCase):
    def setUp(self):
        self.node = ConfiguredCore(config_with_hook("refresh", cookies=["id"], headers=["X-Relay-Realm"]))
        self.core = self.node.core
        self.token = sign({"sub": "ann", "exp": self.core.hub.unix_time() + 12})

    def visit(self, *headers, **hello):
        """Connect with these headers, lose the connection, and return the welcome."""
        client = FakeClient(self.core)
        client.peer.http_headers = headers
        welcome = client.hello(token=self.token, features=["resume"], **hello)
        client.disconnect()
        return welcome

    def forwarded(self, name):
        _, _, headers, _ = self.node.agent.seen[-1]
        return headers.getRawHeaders(name)

    def test_cookies_are_forwarded_while_the_client_is_offline(self):
        self.visit((b"cookie", b"id=1; other=2"))
        self.core.pass_time(7)
        self.assertEqual(self.forwarded("cookie"), ["id=1"])

    def test_hook_is_asked_again_when_the_client_brings_its_cookies(self):
        welcome = self.visit()
        self.core.pass_time(7)
        self.node.respond(401)
        self.visit((b"cookie", b"id=1"), resume=Resume(welcome.session, welcome.secret, 0))
        self.assertEqual(self.forwarded("cookie"), ["id=1"])

    def test_client_cannot_choose_the_realm_header(self):
        self.visit((b"x-relay-realm", b"other"))
        self.core.pass_time(7)
        self.assertEqual(self.forwarded("x-relay-realm"), ["default"])


class RejectionLogTests(HookCase):
    event = "subscribe"

    def setUp(self):
        super().setUp()
        self.rejections = RejectionLog(self.core.hub.unix_time, count_max=10)
        self.core.hub.on_refused = self.rejections.request

    def test_hint_names_the_hook(self):
        self.ann.send(kinds.SUBSCRIBE, "room.1")
        self.node.respond(403)
        (rejection,) = self.rejections
        self.assertIn("`http_hooks`", rejection.cure)

    def test_denied_enqueue_names_the_queue_and_the_permissions(self):
        self.connect("bob", permissions={}).send(kinds.PUSH, "resize", queue="jobs")
        (rejection,) = self.rejections
        self.assertEqual((rejection.kind, rejection.name), ("enqueue", "jobs"))
        self.assertIn("`permissions`", rejection.cure)


class SettingsTests(SynchronousTestCase):
    def test_invalid_settings_are_reported(self):
        for options in ({"url": "ftp://a"}, {"headers": ["Host"]}, {"names": ["**.a"]}, {"names": ["a.{user}"]}):
            (problem,) = problems(config_with_hook("subscribe", **options))
            self.assertIn("http_hooks[0]", problem)


class ConnectProxyTests(SynchronousTestCase):
    def test_request_names_the_realm_of_the_listener(self):
        webhook = {"url": "http://127.0.0.1:1/", "format": "centrifugo"}
        listener = {"name": "test", "address": "tcp:0", "realm": "acme"}
        node = ConfiguredCore(msgspec.convert({"auth": {"http": [webhook]}, "listeners": [listener]}, Config))
        FakeClient(node.core).send(kinds.HELLO, "", {"realm": "other"}, seq=0)
        _, _, headers, _ = node.agent.seen[-1]
        self.assertEqual(headers.getRawHeaders("X-Relay-Realm"), ["acme"])

    def test_response_without_a_result_admits_nobody(self):
        webhook = {"url": "http://127.0.0.1:1/", "format": "centrifugo"}
        node = ConfiguredCore(msgspec.convert({"auth": {"http": [webhook]}}, Config))
        client = FakeClient(node.core)
        client.send(kinds.HELLO, "", {}, seq=0)
        node.respond()
        self.assertEqual(client.goodbye().reason, kinds.UNAUTHORIZED)
