"""Tests that a revocation ends all earlier tokens and no later ones, whatever the issuer's clock says."""

from __future__ import annotations

import math
from types import SimpleNamespace

from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import Caller
from relay.admin.schema.catalog import OPERATIONS
from relay.core.auth import revocation_entries
from relay.core.auth.revocation_catch_up import LOGIN_WAIT_S, RETRY_S, RevocationCatchUp
from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocation_sync import WRITES_MAX
from relay.errors import BadBody, BadName, Denied, Unavailable
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import CONFIG, Credentials, issuer, token
from relay.wire import kinds

LEEWAY_S = 5
OFFSETS_S = (0, 3, -3)
"""By how much the issuer's clock is ahead."""


class NodeCase(SynchronousTestCase):
    def setUp(self):
        self.directory = self.mktemp()
        self.node = self.start(self.directory)
        self.node.core.pass_time(0.25)

    def start(self, directory, core=None):
        node = Credentials(directory, core)
        node.reload(jwt=issuer(leeway_s=LEEWAY_S))
        node.serve_channel_operations()
        return node

    def restart(self):
        old = self.node.core
        self.node = self.start(self.directory)
        self.node.core.pass_time(old.now + 1)

    def sign(self, user, offset_s=0, **claims):
        """Sign a token as an issuer that writes whole seconds does."""
        return token(user, {}, iat=math.floor(self.node.core.hub.unix_time() + offset_s), **claims)

    def log_in(self, text, node=None):
        client = FakeClient((node or self.node).core)
        client.send(kinds.HELLO, "", {"token": text}, seq=0)
        return client

    def is_admitted(self, text, node=None):
        return self.log_in(text, node).peer.closed is None

    def subscribes(self, user, channel, text, node=None):
        client = self.log_in(self.sign(user), node)
        client.send(kinds.SUBSCRIBE, channel, {"token": text})
        return channel in client.connection.session.subscriptions


class UserTests(NodeCase):
    def test_unused_token_of_the_same_moment_is_refused(self):
        newest = token("ann", iat=self.node.core.hub.unix_time())
        self.node.revoke(user="ann")
        self.assertFalse(self.is_admitted(newest))

    def test_token_that_is_signed_after_the_reply_is_accepted(self):
        began_s = self.node.core.now
        self.node.revoke(user="ann")
        self.assertTrue(self.is_admitted(self.sign("ann")))
        self.assertLessEqual(self.node.core.now - began_s, 1)

    def test_sessions_end_before_the_reply(self):
        ann = self.log_in(self.sign("ann"))
        reply = Deferred.fromCoroutine(self.node.dispatcher.execute_by_name("token.revoke", {"user": "ann"}))
        self.node.core.clock.advance(0)
        self.assertNoResult(reply)
        self.assertEqual(ann.peer.closed, kinds.REVOKED)

    def test_token_in_use_stays_revoked_after_a_restart(self):
        tokens = [self.sign(f"user{offset_s}", offset_s) for offset_s in OFFSETS_S]
        for offset_s, text in zip(OFFSETS_S, tokens, strict=True):
            self.assertTrue(self.is_admitted(text))
            self.node.revoke(user=f"user{offset_s}")
        self.restart()
        self.assertEqual([text for text in tokens if self.is_admitted(text)], [])

    def test_next_login_waits_only_for_a_clock_that_is_behind(self):
        for offset_s in OFFSETS_S:
            user = f"user{offset_s}"
            self.log_in(self.sign(user, offset_s))
            self.node.revoke(user=user)
            self.node.core.pass_time(max(0, -offset_s))
            self.assertTrue(self.is_admitted(self.sign(user, offset_s)), offset_s)

    def test_client_of_a_clock_that_is_behind_is_told_to_try_a_later_token(self):
        self.node.revoke(user="ann")
        goodbye = self.log_in(self.sign("ann", -3)).goodbye()
        self.assertEqual(
            (goodbye.reason, goodbye.reconnect, goodbye.reconnect_after_ms), (kinds.UNAUTHORIZED, True, 1000)
        )

    def test_refusal_is_final_once_the_leeway_has_passed(self):
        old = self.sign("ann")
        self.node.revoke(user="ann")
        self.node.core.pass_time(LEEWAY_S + 2)
        self.assertFalse(self.log_in(old).goodbye().reconnect)

    def test_token_from_the_future_is_refused(self):
        self.assertIn("issued in the future", self.log_in(self.sign("ann", LEEWAY_S + 1)).goodbye().text)

    def test_logout_by_a_clock_that_is_beyond_the_leeway_lasts_and_is_reported(self):
        old = self.sign("ann", 20)
        with capturedLogs() as events:
            self.node.revoke(user="ann", issuer_time_us=int((self.node.core.hub.unix_time() + 20) * 1_000_000))
        self.node.core.pass_time(20)
        self.assertFalse(self.is_admitted(old))
        self.assertEqual([round(event["difference_s"]) for event in events if "difference_s" in event], [20])


class RemovalTests(NodeCase):
    def remove(self, channel="team", **fields):
        return self.node.ask("channel.remove", channel=channel, user="ann", **fields)

    def test_earlier_token_is_refused_even_after_a_restart(self):
        old = self.sign("ann", channel="team")
        self.remove()
        self.assertFalse(self.subscribes("ann", "team", old))
        self.restart()
        self.assertFalse(self.subscribes("ann", "team", old))

    def test_earlier_token_opens_no_view(self):
        old = self.sign("ann", channel="team")
        self.remove()
        client = self.log_in(self.sign("ann"))
        client.send(kinds.LAST_VALUES, "team", {"token": old, "view": 1, "open": True})
        (refusal,) = client.receive(kinds.ERROR)
        self.assertIn(b"was removed", bytes(refusal.body))

    def test_token_in_use_from_a_clock_that_is_ahead_is_refused(self):
        old = self.sign("ann", 3, channel="team")
        self.assertTrue(self.subscribes("ann", "team", old))
        self.assertEqual(self.remove().sessions, 1)
        self.assertFalse(self.subscribes("ann", "team", old))

    def test_later_token_is_accepted(self):
        self.remove()
        self.assertTrue(self.subscribes("ann", "team", self.sign("ann", channel="team")))

    def test_other_channels_and_users_and_the_login_go_on(self):
        login, other, bobs = self.sign("ann"), self.sign("ann", channel="news"), self.sign("bob", channel="team")
        self.remove()
        self.assertTrue(self.is_admitted(login))
        self.assertTrue(self.subscribes("ann", "news", other))
        self.assertTrue(self.subscribes("bob", "team", bobs))

    def test_token_without_an_issue_time_is_refused(self):
        self.remove()
        self.assertFalse(self.subscribes("ann", "team", token("ann", channel="team")))

    def test_pattern_removes_the_user_from_its_channels(self):
        for pattern, is_deep in (("team.*", False), ("team.**", True)):
            self.setUp()
            tokens = {name: self.sign("ann", channel=name) for name in ("team.a", "team.a.b", "team")}
            self.assertTrue(self.subscribes("ann", "team.a", tokens["team.a"]))
            self.assertEqual(self.remove(channel=pattern).sessions, 1)
            admitted = [self.subscribes("ann", name, old) for name, old in tokens.items()]
            self.assertEqual(admitted, [False, not is_deep, True])

    def test_pattern_that_cannot_revoke_tokens_is_refused(self):
        self.assertRaises(BadName, self.remove, channel="*.chat")

    def test_tokens_can_be_kept(self):
        old = self.sign("ann", channel="team")
        self.remove(keep_tokens=True)
        self.assertTrue(self.subscribes("ann", "team", old))

    def test_packed_removal_lasts(self):
        self.patch(revocation_entries, "BUCKETS", 1)
        old = self.sign("ann", channel="team")
        self.remove()
        self.node.revocations.pack(count_max=0, age_s_min=-60)
        self.assertEqual([entry.packed_count for entry in self.node.revocations], [1])
        self.assertFalse(self.subscribes("ann", "team", old))


class EverybodyTests(NodeCase):
    def test_earlier_tokens_end_and_later_ones_work(self):
        old = self.sign("ann")
        ann = self.log_in(old)
        self.assertEqual(self.node.revoke(everybody=True), 1)
        self.assertIsNotNone(ann.peer.closed)
        self.assertFalse(self.is_admitted(old))
        self.assertTrue(self.is_admitted(self.sign("ann")))

    def test_token_without_an_issue_time_is_not_locked_out(self):
        self.node.revoke(everybody=True)
        self.assertTrue(self.is_admitted(token("ann")))

    def test_key_that_may_only_log_out_is_refused(self):
        operation = OPERATIONS["token.revoke"]
        caller = Caller(name="site", permissions=frozenset(["publish"]), may_log_out=True)
        self.failureResultOf(self.node.dispatcher.execute(operation, operation.request(everybody=True), caller), Denied)
        both = operation.request(everybody=True, user="ann")
        self.failureResultOf(self.node.dispatcher.execute(operation, both, caller), BadBody)


class TwoNodeTests(NodeCase):
    """The nodes share no table, and ``self.node`` gets the requests."""

    def setUp(self):
        self.cluster = cluster = MessageCluster(2, CONFIG)
        self.node, self.other = (self.start(self.mktemp(), cluster.cores[number]) for number in (1, 2))
        for number, node in ((1, self.node), (2, self.other)):
            hub = node.core.hub
            hub.shared_tables = None
            hub.peer_requests = cluster.messages[number].requests
            node.revocation_sync.serve(hub.peer_requests)
        cluster.settle()

    def log_in(self, text, node=None):
        client = super().log_in(text, node)
        self.cluster.settle()
        return client

    def catch_up(self):
        catch_up = RevocationCatchUp(self.node.core.hub)
        catch_up.hold_logins()
        return catch_up

    def ask(self, operation, **request):
        reply = Deferred.fromCoroutine(self.node.dispatcher.execute_by_name(operation, request))
        self.cluster.settle(1.5)
        self.assertEqual(self.successResultOf(reply).missing, ())

    def test_token_in_use_on_the_other_node_is_refused_on_both(self):
        for offset_s in OFFSETS_S:
            old = self.sign(f"user{offset_s}", offset_s)
            self.assertTrue(self.is_admitted(old, self.other))
            self.ask("token.revoke", user=f"user{offset_s}")
            self.assertEqual([self.is_admitted(old, node) for node in (self.node, self.other)], [False, False])

    def test_forwarded_request_covers_the_tokens_that_the_first_node_cannot_see(self):
        self.other.core.hub.shared_tables = SimpleNamespace(put=lambda *row: succeed(None))
        old = self.sign("ann", 3)
        self.log_in(old, self.other)
        operation = OPERATIONS["token.revoke"]
        request = operation.request(user="ann")
        reply = Deferred.fromCoroutine(
            self.other.dispatcher.execute(operation, request, Caller(name="x", forwarded=True))
        )
        self.cluster.settle()
        self.successResultOf(reply)
        self.assertFalse(self.is_admitted(old))

    def test_removal_ends_a_subscription_on_the_other_node_for_good(self):
        old = self.sign("ann", 3, channel="team")
        ann = self.log_in(self.sign("ann"), self.other)
        ann.send(kinds.SUBSCRIBE, "team", {"token": old})
        self.cluster.settle()
        self.assertIn("team", ann.connection.session.subscriptions)
        self.ask("channel.remove", channel="team", user="ann")
        self.assertNotIn("team", ann.connection.session.subscriptions)
        self.assertEqual(
            [self.subscribes("ann", "team", old, node) for node in (self.node, self.other)], [False, False]
        )

    def test_starting_node_holds_logins_until_it_has_its_peers_list(self):
        missed = [Revocation(realm="default", token=str(number)) for number in range(4 * WRITES_MAX)]
        for entry in missed:
            self.other.revocations.apply(entry)
        self.other.revocation_sync._queue_whole_list(1)
        login = self.catch_up().check_login()
        login.addCallback(lambda _: list(self.node.revocations))
        self.cluster.settle(1.5)
        self.assertEqual(self.successResultOf(login), missed)

    def catch_up_with_table(self):
        self.has_majority = False
        self.node.core.hub.shared_tables = SimpleNamespace(
            synchronize=lambda: succeed(None) if self.has_majority else fail(Unavailable("no leader"))
        )
        return self.catch_up()

    def test_starting_node_refuses_logins_until_it_has_read_the_table(self):
        catch_up = self.catch_up_with_table()
        login = catch_up.check_login()
        self.cluster.clock.advance(LOGIN_WAIT_S)
        self.failureResultOf(login, Unavailable)

        self.has_majority = True
        self.cluster.clock.advance(RETRY_S)
        self.assertIsNone(catch_up.check_login())

    def test_starting_node_waits_for_the_import_of_a_backup(self):
        catch_up = self.catch_up_with_table()
        self.has_majority = True
        catch_up.wait_for_import(lambda: True)
        self.assertNoResult(catch_up.check_login())
