"""A plugin that keeps clients from fetching a channel's history, so that a test can act during a backfill."""

from zope.interface import implementer

from relay.errors import Unavailable
from relay.interfaces import IRelayPlugin
from relay.wire import kinds


class Stalling:
    """The procedures with which a test decides whether a channel's history can be fetched."""

    def __init__(self):
        self.refusals = {}

    def begin(self, channel: str):
        self.refusals[channel] = 0

    def has_refused(self, channel: str):
        return self.refusals[channel] > 0

    def end(self, channel: str):
        del self.refusals[channel]


@implementer(IRelayPlugin)
class Plugin:
    name = "stalling"

    def __init__(self):
        self._stalling = Stalling()

    def routes(self):
        return [self._stalling]

    def before_message(self, session, message):
        if message.kind == kinds.HISTORY and message.name in self._stalling.refusals:
            self._stalling.refusals[message.name] += 1
            raise Unavailable("this history is stalled")  # The error is temporary, so the client keeps trying.
