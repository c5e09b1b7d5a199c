"""A plugin that refuses requests for the time being, so that a test can act during a backfill or a restoration."""

from zope.interface import implementer

from relay.errors import AuthUnavailable, Unavailable
from relay.interfaces import IRelayPlugin
from relay.wire import kinds


class Stalling:
    """The procedures with which a test decides whether a history can be fetched, or a name can be joined."""

    def __init__(self):
        self.refusals = {}
        self.refused_joins = set()

    def refuse_next_join(self, name: str):
        self.refused_joins.add(name)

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
        if message.kind in (kinds.SUBSCRIBE, kinds.REGISTER) and message.name in self._stalling.refused_joins:
            self._stalling.refused_joins.remove(message.name)
            raise AuthUnavailable("the back end is down")
        if message.kind == kinds.HISTORY and message.name in self._stalling.refusals:
            self._stalling.refusals[message.name] += 1
            raise Unavailable("this history is stalled")  # The error is temporary, so the client keeps trying.
