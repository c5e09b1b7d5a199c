"""Tests for the list of channel settings that allow a shortcut."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config
from relay.core.channels.shortcuts import SHORTCUTS_BY_SETTING, Shortcut, allowed_shortcuts
from relay.test.support.models.twins import Twins
from relay.wire import kinds
from relay.wire.message import Message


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
        self.assertEqual(allowed_shortcuts(rule), Shortcut.RUN | Shortcut.DECODE_PLAIN)

    def test_listed_settings_exist(self):
        settings = {*ChannelRule.__struct_fields__, *(f"history.{name}" for name in ChannelHistory.__struct_fields__)}
        self.assertEqual(SHORTCUTS_BY_SETTING.keys() - settings, set())

    def run_lengths(self, **settings):
        twins = Twins(Config(channels=(FutureRule(pattern="a", **settings),)))
        publisher = twins.client()
        publisher.send(Message(kinds.PUBLISH, "a"))  # This opens the history's store.
        return publisher.send(*[Message(kinds.PUBLISH, "a")] * 2)

    def test_new_setting_forbids_runs(self):
        for history in (None, ChannelHistory(kind="durable")):
            self.assertEqual(self.run_lengths(history=history), [2], history)
            self.assertEqual(self.run_lengths(history=history, signed=True), [1, 1], history)
