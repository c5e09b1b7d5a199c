"""Tests for sessions that are opened with an API key, as the ``relay`` command opens them."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.admin.key_sessions import SOURCE, ApiKeySessions
from relay.admin.rpc import add_procedures
from relay.admin.schema.catalog import PREFIX
from relay.app import Application
from relay.config import Config, Handlers
from relay.config.api import Api, ApiKey
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.test.support.fakes_app import FakeNode
from relay.test.support.fixtures.budgets import with_budget
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.credentials import Credentials
from relay.wire import kinds
from relay.wire.handshake import Hello


def key(name, role, session_listeners=("test",), **more):
    return ApiKey(name=name, hash=hash_of(f"relay_{name}"), role=role, session_listeners=session_listeners, **more)


ROLES = ("read", "publish", "operate", "admin")
KEYS = (
    *(key(role, role) for role in ROLES),
    key("shop", "admin", realm="shop"),
    key("everywhere", "admin", realm=""),
    key("narrow", "operate", names=("room.*",)),
)
CONFIG = Config(api=Api(keys=KEYS))


class KeySessionTests(SynchronousTestCase):
    def setUp(self):
        self.core = core = Core(CONFIG)
        self.credentials = Credentials(self.mktemp(), core)
        self.keys = ApiKeySessions(CONFIG.api)
        core.sessions.rights.reviewers[SOURCE] = self.keys.review
        chain = core.identify
        core.identify = lambda hello, peer: self.keys.identify(hello, peer.listener) or chain(hello, peer)
        application = Application(FakeNode(), Handlers(), core.clock, core.hub.metrics)
        add_procedures(application, self.credentials.dispatcher, self.keys)
        core.hub.local_providers.update(application.providers())
        core.hub.system_procedure_guards[PREFIX] = SystemProcedureGuard(PREFIX, False)

    def answer(self, name, kind, target, body=None, **hello):
        guest = self.core.connect(token=f"relay_{name}", **hello)
        return guest.reply_to(guest.send(kind, target, body))

    def allowed(self, kind, target, body=None, names=ROLES):
        """Return the names of the keys whose request succeeds. The others must be denied."""
        codes = {name: self.answer(name, kind, target, body).get(kinds.ERROR_CODE) for name in names}
        self.assertLessEqual(set(codes.values()), {None, errors.Denied.code})
        return [name for name, code in codes.items() if code is None]

    def identity(self, name, listener="test", **hello):
        return self.keys.identify(Hello(token=f"relay_{name}", **hello), listener)

    def test_role_limits_admin_operations(self):
        self.assertEqual(self.allowed(kinds.PULL, "$admin.session.list", {}), ["read", "operate", "admin"])
        self.assertEqual(self.allowed(kinds.PULL, "$admin.session.end", {"user": "ann"}), ["operate", "admin"])

    def test_role_and_names_limit_messages(self):
        self.assertEqual(self.allowed(kinds.PUBLISH, "news", b"x"), ["publish", "operate", "admin"])
        self.assertEqual(self.allowed(kinds.SUBSCRIBE, "news"), ["read", "operate", "admin"])
        self.assertEqual(self.allowed(kinds.PUBLISH, "news", b"x", ["narrow"]), [])
        self.assertEqual(self.allowed(kinds.PUBLISH, "room.1", b"x", ["narrow"]), ["narrow"])

    def test_documents_need_a_node_wide_admin_key(self):
        guard = SystemProcedureGuard("$config", False)
        opened = [api_key.name for api_key in KEYS if guard.admits(self.identity(api_key.name), None)]
        self.assertEqual(opened, ["admin", "everywhere"])

    def test_admin_key_needs_all_realms_for_backups_and_keys(self):
        for segment in ("$raft", "$keys", "$backup"):
            guard = SystemProcedureGuard(segment, False)
            opened = [api_key.name for api_key in KEYS if guard.admits(self.identity(api_key.name), None)]
            self.assertEqual(opened, ["everywhere"])

    def test_key_of_one_realm_cannot_open_another_way_to_all_realms(self):
        patterns = ("$admin.token.issue", "$backup.**", "$keys.*.get", "$raft.**")
        requests = [("token.issue", {"user": "ann", "permissions": {"call": [pattern]}}) for pattern in patterns]
        requests.append(("listener.start", {"settings": {}}))
        for operation, request in requests:
            self.assertIn(b'realm: "*"', self.answer("admin", kinds.PULL, f"$admin.{operation}", request).body)

    def test_key_is_limited_to_its_realm(self):
        self.core.connect(token="relay_read")
        for name, hello in (("shop", {}), ("everywhere", {"realm": "shop"})):
            page = msgspec.json.decode(self.answer(name, kinds.PULL, "$admin.session.list", {}, **hello).body)
            self.assertEqual({session["realm"] for session in page["sessions"]}, {"shop"})
        self.assertEqual(self.keys.caller_of(self.identity("everywhere")).realm, "")
        for name, realm in (("shop", "default"), ("admin", "shop")):
            self.assertRaises(errors.Unauthenticated, self.identity, name, realm=realm)

    def test_key_has_no_budget_even_on_a_node_to_which_its_session_has_moved(self):
        self.core.hub.reconfigure(with_budget(CONFIG))
        moved = IdentityRecord.of(self.identity("publish")).identity()
        self.assertIsNone(self.core.hub.budgets.owner_of(moved, ""))

    def test_key_is_unmetered_without_a_change_to_its_permit(self):
        permissions = self.identity("publish").permissions
        self.assertTrue(permissions.allows("unmetered", "room.a"))
        self.assertIs(permissions.permit.unmetered, msgspec.UNSET)

    def test_role_and_names_limit_queues(self):
        cases = (("read", "mails"), ("publish", "mails"), ("narrow", "mails"), ("narrow", "room.1"))
        allowed = [(name, queue) for name, queue in cases if self.identity(name).permissions.allows("enqueue", queue)]
        self.assertEqual(allowed, [("publish", "mails"), ("narrow", "room.1")])

    def test_names_limit_the_queues_of_requests_without_a_session(self):
        permissions = self.keys.caller_of(self.identity("narrow")).name_permissions
        self.assertEqual([permissions.allows("enqueue", queue) for queue in ("mails", "room.1")], [False, True])

    def test_identifier_of_a_key_is_the_one_in_stored_sessions(self):
        sources = [self.identity(name).source for name in ("publish", "narrow", "admin")]
        self.assertEqual(sources, ["api-session:19edc423bcfe", "api-session:3d6bdcd9385c", "api-session:d05979c17b8d"])

    def test_session_that_was_stored_without_enqueue_gets_the_queues_of_its_key(self):
        record = IdentityRecord.of(self.identity("publish"))
        stored = IdentityRecord(msgspec.structs.replace(record.permit, enqueue=msgspec.UNSET), record.said)
        self.assertTrue(self.keys.review(stored.identity()).permissions.allows("enqueue", "mails"))

    def test_key_cannot_claim_a_user(self):
        self.assertEqual(self.identity("admin", user="ann").user, "")

    def test_key_opens_sessions_only_on_its_listeners(self):
        self.assertIsNotNone(self.identity("admin"))
        self.assertIsNone(self.identity("admin", "public"))

    def test_key_opens_no_session_by_default(self):
        self.keys.configure(Api(keys=(ApiKey(name="admin", hash=hash_of("relay_admin"), role="admin"),)))
        self.assertIsNone(self.identity("admin"))

    def test_other_tokens_are_left_to_the_authenticators(self):
        self.assertIsNone(self.identity("unknown"))

    def test_session_ends_with_its_key(self):
        changes = ((), (key("admin", "operate"),), (key("admin", "admin", ("other",)),))
        for changed in changes:
            self.keys.configure(CONFIG.api)
            kept = self.core.connect(token="relay_read")
            ended = self.core.connect(token="relay_admin")
            identity = self.identity("admin")
            self.keys.configure(Api(keys=(KEYS[0], *changed)))
            self.assertRaises(errors.Unauthenticated, self.keys.caller_of, identity)
            self.credentials.reload()
            self.assertEqual((kept.peer.closed, ended.peer.closed), (None, kinds.REVOKED))
