"""Tests for the list of channel settings that allow a shortcut."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config
from relay.core.channels.shortcuts import SHORTCUTS_BY_SETTING, Shortcut, allowed_shortcuts
from relay.core.fastpath.route_cache import FastPath
from relay.test.support.fixtures.core import Core
from relay.wire import kinds


class FutureRule(ChannelRule, frozen=True, kw_only=True):
    signed: bool = False


class FutureHistory(ChannelHistory, frozen=True, kw_only=True):
    encrypted: bool = False


class ShortcutTests(SynchronousTestCase):
    def test_new_setting_takes_the_general_path(self):
        self.assertEqual(allowed_shortcuts(FutureRule(pattern="a", signed=True)), Shortcut.NONE)

    def test_new_history_setting_takes_the_general_path(self):
        rule = ChannelRule(pattern="a", history=FutureHistory(encrypted=True))
        self.assertEqual(allowed_shortcuts(rule), Shortcut.NONE)

    def test_unused_new_setting_costs_nothing(self):
        self.assertEqual(allowed_shortcuts(FutureRule(pattern="a", history=FutureHistory())), Shortcut.ALL)

    def test_shortcut_must_suit_every_changed_setting(self):
        rule = ChannelRule(pattern="a", echo=False, presence=False, history=ChannelHistory(ttl_s=1))
        self.assertEqual(allowed_shortcuts(rule), Shortcut.DECODE_PLAIN)

    def test_listed_settings_exist(self):
        settings = {*ChannelRule.__struct_fields__, *(f"history.{name}" for name in ChannelHistory.__struct_fields__)}
        self.assertEqual(SHORTCUTS_BY_SETTING.keys() - settings, set())

    def is_handled_in_c(self, **settings):
        rule = FutureRule(pattern="a", **settings)
        core = Core(Config(channels=(rule,)))
        return FastPath(core.hub, core.router).cache_route(bytes([kinds.PUBLISH]) + b"a").is_eligible

    def test_new_setting_keeps_publications_out_of_c(self):
        for history in (None, ChannelHistory(kind="memory"), ChannelHistory(kind="durable")):
            self.assertTrue(self.is_handled_in_c(history=history), history)
            self.assertFalse(self.is_handled_in_c(history=history, signed=True), history)
