"""Tests that the authentication service accepts an API key only where the configuration says so."""

from types import SimpleNamespace

from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.config import Config
from relay.config.api import Api, ApiKey
from relay.config.auth import Auth
from relay.errors import Unauthenticated
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.credentials import ISSUER
from relay.wire import kinds
from relay.wire.handshake import Hello

KEY = "relay_" + "k" * 43


class Services(dict):
    """The part of ``NodeServices`` that the service uses."""

    owns_data = True


class ApiKeyTests(SynchronousTestCase):
    def config(self, **settings):
        key = ApiKey(name="operator", hash=hash_of(KEY), role="admin", **settings)
        return Config(data=self.mktemp(), auth=Auth(order=("jwt",), jwt=(ISSUER,)), api=Api(keys=(key,)))

    def start(self, **settings):
        self.core = core = Core(self.config(**settings))
        node = Services()
        node[CoreService] = SimpleNamespace(
            hub=core.hub, router=core.router, sessions=core.sessions, plugins=(), is_time_trusted=lambda: True
        )
        node.config = core.hub.config
        node.reactor = MemoryReactorClock()
        service = AuthService(node)
        core.identify = service.identify
        return service

    def rejection(self, service, token):
        peer = SimpleNamespace(listener="public", machine=None, key="", local=False)
        return str(self.assertRaises(Unauthenticated, service.identify, Hello(token=token), peer))

    def test_other_listeners_treat_the_key_as_unknown(self):
        for settings in ({}, {"session_listeners": ("test",)}):
            service = self.start(**settings)
            self.assertIn("session_listeners", self.rejection(service, KEY))
            self.assertEqual(self.rejection(service, KEY), self.rejection(service, "relay_" + "x" * 43))

    def test_reload_ends_the_session_only_if_the_key_has_changed(self):
        service = self.start(session_listeners=("test",))
        guest = self.core.connect(token=KEY)
        for listeners, closed in ((("other", "test"), None), (("other",), kinds.REVOKED)):
            service.reconfigure(self.config(session_listeners=listeners))
            self.core.clock.advance(0)
            self.assertEqual(guest.peer.closed, closed)
