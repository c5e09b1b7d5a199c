"""Tests which credentials a logout refuses, and for how long."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import Deferred, execute, fail, succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.revocations import RevocationOperations
from relay.admin.monitoring.rejection_log import REVOKED_HINT, WRONG_REALM_HINT, suggest_fix
from relay.admin.schema.sessions import REVOKE_TOKEN, RevokeToken
from relay.config.auth import Permit
from relay.core.auth import revocation_entries, revocation_file, revocations
from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocation_file import FILE
from relay.core.auth.revocation_sync import SWEEP_S
from relay.core.auth.revocations import Revocations
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.errors import BadBody, ConfigError, Denied, LimitExceeded, NotFound, Unauthenticated, Unavailable
from relay.interfaces.problems import Problem
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import CONFIG, Credentials, issuer, token
from relay.wire import kinds
from relay.wire.handshake import Hello

DAY_S = 86_400


class LogoutCase(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp())
        self.credentials = Credentials(self.directory)
        self.core = self.credentials.core
        self.revocations = self.credentials.revocations

    def now(self):
        return self.core.hub.unix_time()

    def log_out(self, *users, **fields):
        for user in users:
            self.credentials.revoke(user=user, issuer_time_us=int(self.now() * 1_000_000), **fields)

    def sweep(self, after_s=0):
        self.core.wall_offset_s += after_s
        self.core.clock.advance(SWEEP_S)
        self.credentials.revocation_sync.poll(self.core.now)

    def refusal_of(self, user, **claims):
        """Log in with a token, and return the close reason, or None if it is accepted."""
        self.client = FakeClient(self.core)
        self.client.send(kinds.HELLO, "", {"token": token(user, **claims)}, seq=0)
        return self.client.peer.closed

    def begin_cookie_login(self, user):
        return Identity(user, "default", Permissions(Permit()), "http", authenticated_at=self.revocations.login_time())

    def reopened(self):
        return Revocations(self.directory, self.now, execute)

    def serve_revocations(self, **options):
        dispatcher = self.credentials.dispatcher = AdminDispatcher(self.core.clock)
        RevocationOperations(dispatcher, self.core.hub, self.core.sessions, self.credentials.revocation_sync, **options)


class LoginTimeTests(LogoutCase):
    def test_only_logins_that_began_earlier_are_refused(self):
        earlier = self.begin_cookie_login("ann")
        bystander = self.begin_cookie_login("bob")
        self.log_out("ann")
        later = self.begin_cookie_login("ann")

        for stored in (self.revocations, self.reopened()):
            self.assertRaises(Unauthenticated, stored.check, earlier)
            stored.check(later)
            stored.check(bystander)

    def test_session_that_an_earlier_version_stored_is_refused(self):
        self.log_out("ann")
        record = IdentityRecord(Permit(), {"user": "ann", "realm": "default", "method": "http"})
        self.assertRaises(Unauthenticated, self.revocations.check, record.identity())

    def test_user_that_a_trusted_link_names_is_not_locked_out(self):
        self.log_out("ann")
        self.assertIsNone(self.revocations.check(Identity("ann", "default", Permissions(Permit()), "majula")))

    def test_clock_that_is_set_back_locks_nobody_out(self):
        self.log_out("ann")
        self.core.wall_offset_s -= 60
        self.assertIsNone(self.revocations.check(self.begin_cookie_login("ann")))

    def test_older_entry_does_not_weaken_a_newer_one(self):
        login = self.begin_cookie_login("ann")
        self.log_out("ann")
        self.revocations.apply(Revocation.of_user("default", "ann", self.now() - 60, revoked_at=self.now() - 60))
        self.assertRaises(Unauthenticated, self.revocations.check, login)
        self.assertEqual(self.refusal_of("ann", iat=self.now() - 1), kinds.UNAUTHORIZED)


class IssueTimeTests(LogoutCase):
    def test_token_without_an_issue_time_is_refused_with_the_remedy(self):
        self.log_out("ann")
        self.assertEqual(self.refusal_of("ann", exp=self.now() + 600), kinds.UNAUTHORIZED)
        self.assertIn("lifetime_s", self.client.goodbye().text)

    def test_lifetime_gives_the_issue_time(self):
        self.credentials.reload(jwt=issuer(lifetime_s=600))
        old_expiry = self.now() + 599
        self.log_out("ann")
        self.core.pass_time(1)
        self.assertEqual(self.refusal_of("ann", exp=old_expiry), kinds.UNAUTHORIZED)
        self.assertIsNone(self.refusal_of("ann", exp=self.now() + 600))

    def test_lifetime_does_not_vouch_for_a_token_that_lasts_longer(self):
        self.credentials.reload(jwt=issuer(lifetime_s=600))
        self.log_out("ann")
        self.assertEqual(self.refusal_of("ann", exp=self.now() + DAY_S), kinds.UNAUTHORIZED)
        self.assertEqual(self.refusal_of("ann"), kinds.UNAUTHORIZED)

    def test_client_with_a_token_of_the_same_second_is_told_to_retry(self):
        self.core.pass_time(0.5)
        second = int(self.now())
        self.log_out("ann")
        self.assertEqual(self.refusal_of("ann", iat=second), kinds.UNAUTHORIZED)
        self.assertTrue(self.client.goodbye().reconnect)
        self.core.pass_time(3)
        self.assertEqual(self.refusal_of("ann", iat=second), kinds.UNAUTHORIZED)
        self.assertFalse(self.client.goodbye().reconnect)


class ExplanationTests(LogoutCase):
    def refusal_text(self, asked_realm="", **claims):
        hello = Hello(token=token("ann", **claims), realm=asked_realm)
        peer = FakeClient(self.core).peer
        return str(self.assertRaises(Unauthenticated, self.credentials.chain.identify, hello, peer))

    def hint_for(self, **login):
        return suggest_fix("connection", "unauthorized", self.refusal_text(**login))

    def test_whole_second_is_named_as_the_cause(self):
        self.core.pass_time(0.5)
        self.log_out("ann")
        self.assertIn("give iat a fraction", self.refusal_text(iat=int(self.now())))

    def test_hint_for_a_revoked_token(self):
        self.credentials.revoke(token="t")
        self.assertEqual(self.hint_for(jti="t"), REVOKED_HINT)

    def test_hint_after_a_logout(self):
        self.log_out("ann")
        self.assertEqual(self.hint_for(iat=self.now() - 9), REVOKED_HINT)

    def test_both_realms_are_named(self):
        self.assertRegex(self.refusal_text(realm="acme", asked_realm="other"), "'acme'.*'other'")

    def test_hint_for_the_wrong_realm(self):
        self.assertEqual(self.hint_for(realm="acme", asked_realm="other"), WRONG_REALM_HINT)


class RealmTests(LogoutCase):
    def revoke_as(self, caller_realm, **fields):
        caller = Caller(name="key", realm=caller_realm)
        reply = Deferred.fromCoroutine(self.credentials.dispatcher.execute(REVOKE_TOKEN, RevokeToken(**fields), caller))
        self.core.clock.advance(1)
        return reply

    def refusing_realms(self):
        return [name for name in ("default", "acme") if self.refusal_of("ann", realm=name, jti="t", iat=self.now() - 9)]

    def test_key_for_all_realms_logs_out_everywhere(self):
        self.refusing_realms()
        self.assertEqual(self.successResultOf(self.revoke_as("", user="ann")).sessions, 2)
        self.assertEqual(self.refusing_realms(), ["default", "acme"])

    def test_key_for_all_realms_revokes_a_token_everywhere(self):
        self.successResultOf(self.revoke_as("", token="t"))
        self.assertEqual(self.refusing_realms(), ["default", "acme"])

    def test_entry_for_all_realms_is_stored_under_the_default_realm(self):
        self.successResultOf(self.revoke_as("", user="ann"))
        self.assertEqual([entry.realm for entry in self.reopened()], ["default"])

    def test_request_can_name_one_realm(self):
        self.successResultOf(self.revoke_as("", user="ann", realm="acme"))
        self.assertEqual(self.refusing_realms(), ["acme"])

    def test_key_for_one_realm_acts_only_there(self):
        self.successResultOf(self.revoke_as("default", user="ann"))
        self.assertEqual(self.refusing_realms(), ["default"])

    def test_reply_names_the_realm_of_the_key(self):
        self.assertEqual(self.successResultOf(self.revoke_as("default", user="ann")).realm, "default")

    def test_reply_says_that_all_realms_are_affected(self):
        self.assertEqual(self.successResultOf(self.revoke_as("", user="ann")).realm, "*")

    def test_key_cannot_name_another_realm(self):
        self.failureResultOf(self.revoke_as("default", user="ann", realm="acme"), Denied)
        self.assertEqual(self.refusing_realms(), [])

    def test_name_cannot_address_another_row(self):
        self.failureResultOf(self.revoke_as("default", user="\x001"), BadBody)


class AccumulationTests(LogoutCase):
    def setUp(self):
        self.patch(revocation_entries, "BUCKETS", 2)
        super().setUp()
        self.credentials.reload(revocations_max=2)
        self.users = [f"user{number}" for number in range(20)]

    def test_packing_changes_no_answer(self):
        logout_time = self.now()
        self.log_out(*self.users)
        self.sweep(after_s=2 * DAY_S)

        self.assertEqual(len(self.revocations), 2)
        for user in self.users:
            self.assertEqual(self.refusal_of(user, iat=logout_time - 0.25), kinds.UNAUTHORIZED)
            self.assertIsNone(self.refusal_of(user, iat=logout_time + 0.25))
        self.assertIsNone(self.refusal_of("bystander", iat=logout_time - DAY_S))

    def test_packed_logouts_survive_a_restart(self):
        login = self.begin_cookie_login("user3")
        self.log_out(*self.users)
        self.sweep(after_s=2 * DAY_S)
        self.assertEqual(len((self.directory / FILE).read_text().split()), 2)
        self.assertRaises(Unauthenticated, self.reopened().check, login)

    def test_second_logout_replaces_the_packed_one(self):
        self.log_out(*self.users)
        self.sweep(after_s=2 * DAY_S)
        between = self.now() - 5
        self.log_out(*self.users)
        self.sweep(after_s=2 * DAY_S)
        self.assertEqual(sum(entry.packed_count for entry in self.revocations), len(self.users))
        self.assertEqual(self.refusal_of("user3", iat=between), kinds.UNAUTHORIZED)

    def test_recent_logouts_are_not_packed(self):
        self.log_out(*self.users)
        self.sweep(after_s=60)
        self.assertEqual([entry.user for entry in self.revocations], self.users)

    def test_logouts_leave_space_for_revoked_tokens(self):
        self.log_out(*self.users)
        self.credentials.revoke(token="t")
        self.assertEqual(self.refusal_of("ann", jti="t"), kinds.UNAUTHORIZED)

    def test_recent_logouts_are_bounded(self):
        self.patch(revocations, "UNPACKED_USERS_MAX", 3)
        self.log_out("ann", "bob", "cy", "ann")
        self.assertRaises(LimitExceeded, self.log_out, "dan")

    def test_logout_is_deleted_when_its_tokens_have_expired(self):
        self.serve_revocations(token_lifetime_s=lambda: 7 * DAY_S)
        self.log_out("ann")
        self.sweep(after_s=6 * DAY_S)
        self.assertEqual(len(self.revocations), 1)
        self.sweep(after_s=2 * DAY_S)
        self.assertEqual(len(self.revocations), 0)
        self.assertEqual((self.directory / FILE).read_text(), "")


class FailureTests(LogoutCase):
    def test_failed_write_is_repeated(self):
        (self.directory / FILE).mkdir()
        self.assertRaises(Unavailable, self.log_out, "ann")
        (self.directory / FILE).rmdir()
        self.sweep()
        self.assertEqual([entry.user for entry in self.reopened()], ["ann"])

    def test_entry_that_changes_during_a_write_is_written_again(self):
        gate = Deferred()

        async def in_thread(function, *arguments):
            await gate
            function(*arguments)

        stored = Revocations(self.directory, self.now, in_thread)
        for cutoff in (10, 20):
            stored.apply(Revocation.of_user("default", "ann", cutoff))
            saving = Deferred.fromCoroutine(stored.save())
        gate.callback(None)
        self.successResultOf(saving)
        self.assertEqual([entry.cutoff for entry in self.reopened()], [20])

    def test_lost_node_is_reported(self):
        self.serve_revocations(problems=lambda: [Problem("missing-node", "one went silent"), Problem("redis", "slow")])
        reply = self.credentials.ask("token.revoke", user="ann")
        self.assertEqual([entry.why for entry in reply.missing], ["one went silent"])


class RetentionTests(LogoutCase):
    """A revocation must last for as long as a token that it refuses could be accepted."""

    def test_token_without_an_expiry_stays_revoked_after_its_twin_has_expired(self):
        self.refusal_of("ann", jti="one", exp=self.now() + 60)
        self.refusal_of("ann", jti="one")
        self.credentials.revoke(token="one")
        self.sweep(after_s=DAY_S)
        self.assertEqual(self.refusal_of("ann", jti="one"), kinds.UNAUTHORIZED)

    def test_known_expiry_overrides_an_earlier_one_in_the_request(self):
        claims = {"jti": "one", "exp": self.now() + 2 * DAY_S}
        self.refusal_of("ann", **claims)
        self.credentials.revoke(token="one", expires_at=int(self.now()) + 60)
        self.sweep(after_s=DAY_S)
        self.assertEqual(self.refusal_of("ann", **claims), kinds.UNAUTHORIZED)

    def test_later_cutoff_applies_to_a_user_who_is_in_a_bucket(self):
        earlier = Revocation.of_user("default", "ann", self.now() - 60)
        self.revocations.apply(Revocation.of_bucket(earlier.key.bucket_key(), [earlier]))
        self.revocations.apply(Revocation.of_user("default", "ann", self.now()))
        self.assertEqual(self.refusal_of("ann", iat=self.now() - 30), kinds.UNAUTHORIZED)

    def test_later_logout_with_the_same_cutoff_applies_to_a_user_who_is_in_a_bucket(self):
        cutoff = self.now() - 60
        earlier = Revocation.of_user("default", "ann", cutoff, revoked_at=cutoff)
        self.revocations.apply(Revocation.of_bucket(earlier.key.bucket_key(), [earlier]))
        login = self.begin_cookie_login("ann")
        self.revocations.apply(Revocation.of_user("default", "ann", cutoff, revoked_at=self.now() + 1))
        self.assertRaises(Unauthenticated, self.revocations.check, login)

    def test_bucket_with_an_incomplete_record_is_rejected(self):
        entry = Revocation.of_user("default", "ann", self.now())
        bucket = Revocation.of_bucket(entry.key.bucket_key(), [entry])
        self.assertRaises(ValueError, Revocation, realm="default", bucket=bucket.bucket, packed=bucket.packed[:-1])

    def test_full_list_expires_nothing_by_an_untrusted_clock(self):
        self.credentials.reload(revocations_max=1)
        self.credentials.revoke(token="one", expires_at=int(self.now()) + 60)
        self.revocations.is_time_trusted = lambda: False
        self.sweep(after_s=DAY_S)
        self.assertRaises(LimitExceeded, self.credentials.revoke, token="two")
        self.assertEqual(self.refusal_of("ann", jti="one"), kinds.UNAUTHORIZED)

    def test_extended_revocation_takes_no_further_space(self):
        self.credentials.reload(revocations_max=2)
        self.credentials.revoke(token="one", expires_at=int(self.now()) + 60)
        self.credentials.revoke(token="one")
        self.credentials.revoke(token="two")
        self.assertEqual(self.refusal_of("ann", jti="two"), kinds.UNAUTHORIZED)

    def test_damaged_line_does_not_pass_for_one_without_a_checksum(self):
        self.log_out("ann")
        path = self.directory / FILE
        path.write_bytes(path.read_bytes().replace(b"format", b"formax").replace(b"ann", b"anx"))
        self.assertRaises(ConfigError, self.reopened)

    def test_last_entry_survives_without_its_newline(self):
        self.log_out("ann")
        path = self.directory / FILE
        path.write_bytes(path.read_bytes().removesuffix(b"\n"))
        self.log_out("bob")
        self.assertEqual([entry.user for entry in self.reopened()], ["ann", "bob"])

    def test_new_file_is_synced_into_its_directory(self):
        synced = []
        self.patch(revocation_file, "sync_directory", synced.append)
        self.log_out("ann")
        self.assertEqual(synced, [self.directory])


class ConfirmationTests(LogoutCase):
    def test_only_the_nodes_that_fail_are_reported(self):
        responses = {2: succeed(None), 3: fail(Unavailable("no link")), 4: fail(NotFound("still starting"))}
        self.core.hub.peer_requests = SimpleNamespace(peers=responses.keys, call=lambda peer, *args: responses[peer])
        missing = self.credentials.revocation_sync.confirm(Revocation(realm="default", token="one"))
        self.assertEqual(self.successResultOf(missing), {3: "no link"})

    def test_process_that_confirms_has_applied_the_revocation(self):
        cluster = MessageCluster(2, CONFIG)
        sender, receiver = (Credentials(self.mktemp(), cluster.cores[node]) for node in (1, 2))
        requests = {node: cluster.messages[node].requests for node in (1, 2)}
        sender.core.hub.peer_requests = requests[1]
        receiver.revocation_sync.serve(requests[2])
        ann = FakeClient(receiver.core)
        ann.send(kinds.HELLO, "", {"token": token("ann", jti="one")}, seq=0)
        cluster.settle()

        revocation = Revocation(realm="default", token="one")
        confirming = Deferred.fromCoroutine(sender.revocation_sync.confirm(revocation))
        cluster.settle()
        self.assertEqual(self.successResultOf(confirming), {})
        self.assertEqual(ann.goodbye().reason, kinds.REVOKED)
        self.assertEqual(list(receiver.revocations), [revocation])


class TokenReserveTests(LogoutCase):
    """One realm has filled a list of four entries, and each other realm has a reserve of two."""

    kind = "token"

    def setUp(self):
        super().setUp()
        self.patch(revocations, "RESERVE_SHARES", 2)
        self.patch(revocations, "UNPACKED_USERS_MAX", 4)
        self.credentials.reload(revocations_max=4)
        self.store("greedy", "a", "b", "c", "d")

    def entry(self, realm, name, **fields):
        return Revocation(realm=realm, issued_before=int(self.now()), **{self.kind: name}, **fields)

    def store(self, realm, *names, **fields):
        for name in names:
            entry = self.entry(realm, name, **fields)
            self.successResultOf(self.credentials.revocation_sync.store(entry))
            self.assertEqual(self.revocations.get(entry.key), entry)

    def assert_full(self, realm):
        self.failureResultOf(self.credentials.revocation_sync.store(self.entry(realm, "further")), LimitExceeded)

    def test_realm_that_filled_the_list_has_no_reserve(self):
        self.assert_full("greedy")

    def test_other_realm_can_use_only_its_share(self):
        self.store("shop", "a", "b")
        self.assert_full("shop")

    def test_revocations_for_all_realms_have_their_own_share(self):
        self.store("default", "a", "b")
        self.store("default", "c", in_all_realms=True)

    def test_reserves_end_at_twice_the_limit(self):
        self.store("shop", "a", "b")
        self.store("blog", "a", "b")
        self.assert_full("wiki")

    def test_expiry_frees_the_share(self):
        self.store("shop", "a", "b", until=int(self.now()) + 60)
        self.sweep(after_s=30 * DAY_S)
        self.store("shop", "c", "d")

    def test_replicated_entries_count(self):
        for name in "ab":
            self.credentials.revocation_sync.row_changed(msgspec.json.encode(self.entry("shop", name)), None)
        self.assert_full("shop")

    def test_loaded_entries_count(self):
        self.store("shop", "a", "b")
        self.assertRaises(LimitExceeded, self.reopened().check_space, self.entry("shop", "c").key, 4)


class UserReserveTests(TokenReserveTests):
    kind = "user"
