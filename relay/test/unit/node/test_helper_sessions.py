"""The sessions through which the node acts for an operator have no role, and no client can become one of them."""

from zope.interface import implementer

from relay import errors
from relay.admin.auth import caller_for, hash_of
from relay.admin.dispatcher import Caller
from relay.admin.schema.channels import FOLLOW_CHANNEL, FollowChannel
from relay.compat.majula.http.auth import credentials_for_session
from relay.config.api import ApiKey
from relay.config.auth import EVERYTHING
from relay.core.permissions import permissions_for
from relay.core.sessions.internal_session import helper_identity
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.interfaces import IRelayPlugin
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase

HELPER = helper_identity("default", permissions_for(EVERYTHING, ""))
GUEST_RULES = {
    "roles": [{"name": "anonymous", "rules": [{"uri": "public.", "match": "prefix", "allow": ["subscribe"]}]}]
}


@implementer(IRelayPlugin)
class CredulousPlugin:
    name = "credulous"

    def authenticate(self, hello, peer):
        return HELPER


class HelperSessionTests(InProcessCase):
    def start_with(self, procedures, *plugins):
        self.start(*plugins, auth={"allow_anonymous": True, "procedures": procedures})
        self.core = self.service.parts[CoreService]

    def follow(self):
        request = FollowChannel(channel="staff.news")
        stream = self.core.dispatcher.start_stream(FOLLOW_CHANNEL, request, Caller(name="operator"))
        self.addCleanup(lambda: self.wait(stream.aclose()))
        return self.wait(anext(stream))

    def assert_client_is_refused(self):
        subscription = self.connect_outside().subscribe("staff.news", print)
        self.assertRaises(errors.Denied, self.wait, subscription)
        self.flushLoggedErrors(errors.Denied)

    def test_rules_of_guests_do_not_apply_to_documents(self):
        self.start_with(GUEST_RULES)
        self.wait(self.core.dispatcher.execute_by_name("kv.save", {"name": "prices", "text": "1"}))
        self.assertEqual(self.wait(self.core.dispatcher.execute_by_name("kv.document", {"name": "prices"})).text, "1")

    def test_rules_of_guests_do_not_apply_to_following(self):
        self.start_with(GUEST_RULES)
        self.assertTrue(self.follow().subscribed)

    def test_no_authorizer_is_asked(self):
        self.start_with({"authorizer": "app.absent", "authorized_roles": ["anonymous", "user"]})
        self.assertTrue(self.follow().subscribed)

    def test_follower_has_no_role(self):
        self.start_with(GUEST_RULES)
        self.follow()
        self.assertEqual([session.identity.known_as for session in self.hub.sessions.values()], [""])

    def test_session_that_a_plugin_binds_to_a_user_gets_the_role_of_users(self):
        self.start_with(GUEST_RULES)
        self.follow()
        (session,) = self.hub.sessions.values()
        self.core.sessions.bind(session, "ann")
        self.assertEqual(session.identity.known_as, "user")

    def test_guest_remains_under_its_rules(self):
        self.start_with(GUEST_RULES)
        self.assert_client_is_refused()

    def test_authenticator_cannot_make_a_client_a_helper(self):
        self.start_with(GUEST_RULES, CredulousPlugin())
        self.assert_client_is_refused()

    def test_stored_or_migrated_identity_is_no_helper(self):
        self.start()
        record = IdentityRecord.of(HELPER)
        self.assertFalse(IdentityRecord(record.permit, {**record.said, "is_helper": True}).identity().is_helper)

    def test_only_a_majula_stream_without_a_client_is_a_helper(self):
        self.start()
        caller = caller_for("ops", ApiKey(name="ops", role="operate", hash=hash_of("a key")), b"source")
        roles = [credentials_for_session(caller, client)[0].known_as for client in ("", "ann")]
        self.assertEqual(roles, ["", "user"])
