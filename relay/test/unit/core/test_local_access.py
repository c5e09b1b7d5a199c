"""Tests for which local clients may call ``$raft`` without a permission that names it."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.auth import EVERYTHING, Anonymous
from relay.core.rpc.local_access import create_guard
from relay.errors import Denied
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.credentials import ISSUER, Credentials, token


class LocalAccessTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(Config())
        self.plugin_login = self.core.identify
        self.node = Credentials(self.mktemp(), self.core)
        self.guard = create_guard(self.core.hub, "$raft", Config().store.keys_api)

    def may_put(self, transport="tcp", **hello):
        client = self.core.connect(**hello)
        client.peer.transport = transport
        try:
            self.guard(client.connection.session, "$raft.put")
        except Denied:
            return False
        return True

    def test_node_without_credentials_is_open(self):
        self.assertTrue(self.may_put())

    def test_websocket_is_never_local(self):
        self.assertFalse(self.may_put("ws"))

    def test_user_who_may_call_everything_is_refused(self):
        self.node.reload(jwt=(ISSUER,))
        self.assertFalse(self.may_put(token=token("ann", {"call": ["**"]})))

    def test_anonymous_client_is_refused_once_there_are_credentials(self):
        self.node.reload(jwt=(ISSUER,), order=("jwt", "anonymous"), anonymous=Anonymous(permissions=EVERYTHING))
        self.assertFalse(self.may_put())

    def test_user_of_a_plugin_is_refused(self):
        self.core.identify = self.plugin_login
        self.assertFalse(self.may_put(user="ann"))

    def test_permission_that_names_the_procedures_suffices(self):
        self.node.reload(jwt=(ISSUER,))
        self.assertTrue(self.may_put(token=token("ops", {"call": ["$raft.**"]})))

    def test_permitted_refuses_even_without_credentials(self):
        self.guard = create_guard(self.core.hub, "$raft", "permitted")
        self.assertFalse(self.may_put())
