"""A plugin that counts the timers that fire in its node."""

from collections import Counter
from unittest.mock import patch

from twisted.internet import reactor
from twisted.internet.task import LoopingCall, deferLater

from relay.app import Context
from relay.interfaces import IRelayPlugin, implementer

LEAD_S = 1.0
"""Only new timers can be counted. Each frequent poller has set one after this time."""


class Timers:
    async def count(self, ctx: Context, duration_s: float) -> dict[str, float]:
        """Return how often a timer has called each function, per second."""
        counts = Counter()
        call_later = reactor.callLater

        def count_and_call(function, /, *args, **kwargs):
            target = function.f if isinstance(function, LoopingCall) else function
            counts[getattr(target, "__qualname__", repr(target))] += 1
            function(*args, **kwargs)

        def call_later_counted(delay_s, /, *args, **kwargs):
            return call_later(delay_s, count_and_call, *args, **kwargs)

        with patch.object(reactor, "callLater", call_later_counted):
            await deferLater(reactor, LEAD_S)
            counts.clear()
            started_s = reactor.seconds()
            await deferLater(reactor, duration_s)
        elapsed_s = reactor.seconds() - started_s
        return {name: count / elapsed_s for name, count in counts.items()}


@implementer(IRelayPlugin)
class TimerCensus:
    name = "census"

    def routes(self):
        return [Timers()]
