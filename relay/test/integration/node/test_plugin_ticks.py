"""Tests which of the node's ticks reach a plugin that has no ``tick_s``."""

from twisted.internet import reactor
from zope.interface import implementer

from relay.interfaces import IRelayPlugin
from relay.node.core import CoreService
from relay.test.support.fixtures.embedded import EmbeddedCase


@implementer(IRelayPlugin)
class Recorder:
    name = "recorder"

    def __init__(self):
        self.times = []

    def tick(self, now_s):
        self.times.append(now_s)


class PluginTickTests(EmbeddedCase):
    def plugin_ticks(self, node_ticks):
        """Return when the plugin is called if the node ticks at these seconds after its start."""
        plugin = Recorder()
        self.start(plugin)
        started_s = reactor.seconds()
        for elapsed_s in node_ticks:
            self.service.parts[CoreService].tick(started_s + elapsed_s)
        return [round(now_s - started_s, 2) for now_s in plugin.times]

    def test_early_second_tick_is_skipped(self):
        self.assertEqual(self.plugin_ticks([1, 1.1, 2.1, 3.1]), [1, 2.1, 3.1])

    def test_nearly_punctual_second_tick_is_kept(self):
        self.assertEqual(self.plugin_ticks([1, 1.95, 2.95]), [1, 1.95, 2.95])

    def test_late_tick_does_not_cost_the_next_one(self):
        self.assertEqual(self.plugin_ticks([1, 2.7, 3]), [1, 2.7, 3])
