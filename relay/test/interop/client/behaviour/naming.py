"""A plugin that assigns users to the sessions of some devices, as one that reads a cookie would."""

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.core.sessions import bind_notices
from relay.interfaces import IRelayPlugin


class Naming:
    """The procedures with which a test decides what happens to a device's next sessions."""

    def __init__(self):
        self.users = {}
        self.lookups = {}

    def assign(self, wish: dict):
        self.users[wish["device"]] = wish["user"]

    def hold(self, device: str):
        self.lookups[device] = Deferred()

    def release(self, device: str):
        self.lookups.pop(device).callback(None)

    def limit_wait(self, seconds: float):
        """Set how long clients wait for the hook, so that no test has to race that limit."""
        bind_notices.HOOK_WAIT_S = seconds


@implementer(IRelayPlugin)
class Plugin:
    name = "naming"

    def __init__(self):
        self._naming = Naming()

    def start(self, node):
        self._node = node

    def routes(self):
        return [self._naming]

    async def session_started(self, session):
        if session.device in self._naming.lookups:
            await self._naming.lookups[session.device]
        user = self._naming.users.get(session.device)
        if user:
            self._node.bind(session, user)
