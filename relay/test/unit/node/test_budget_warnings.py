"""How ``user_budget`` is turned on, and where it warns that one user can still fill the store."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.load import load, load_settings
from relay.config.user_budget import UserBudget
from relay.node.checks.warnings import notes


def warnings_for(**settings):
    config = load_settings({"user_budget": {}, **settings}, {})
    return "\n".join(text for text, _ in notes(config) if "user_budget" in text)


def history(pattern, **retention):
    return [{"pattern": pattern, "history": {"kind": "durable", **retention}}]


def guests(**permissions):
    return {"anonymous": {"permissions": permissions}}


class SettingTests(SynchronousTestCase):
    def test_there_is_no_budget_by_default(self):
        self.assertIsNone(load_settings({}, {}).user_budget)

    def test_variable_turns_it_on(self):
        config = load(None, {"RELAY_USER_BUDGET__CALLS_MAX": "7"})
        self.assertEqual(config.user_budget, UserBudget(calls_max=7))


class WarningTests(SynchronousTestCase):
    def test_defaults_fit(self):
        self.assertEqual(warnings_for(channels=history("room.*", age_s_max="1d")), "")

    def test_no_warning_without_a_budget(self):
        self.assertEqual(warnings_for(user_budget=None, channels=history("room.*")), "")

    def test_history_without_an_age(self):
        self.assertIn("set age_s_max", warnings_for(channels=history("room.*")))

    def test_single_channel_needs_no_age(self):
        self.assertEqual(warnings_for(channels=history("lobby")), "")

    def test_long_history(self):
        warnings = warnings_for(channels=history("room.*", age_s_max=365 * 86_400))
        self.assertIn("214% of store.file_bytes_max", warnings)
        self.assertIn("95% of store.channels_max", warnings)

    def test_memory_store(self):
        self.assertIn("264% of store.memory_bytes_max", warnings_for(store={"kind": "memory"}))

    def test_small_realm(self):
        self.assertIn("66% of store.realm_bytes_max", warnings_for(store={"realm_bytes_max": 1 << 30}))

    def test_few_queues(self):
        self.assertIn("16900 names", warnings_for(queue_limits={"queues_max": 20_000}))

    def test_queues_of_the_users_choice(self):
        self.assertIn("jobs never expire", warnings_for(auth=guests(enqueue=["jobs.*"])))

    def test_push_allows_no_queues(self):
        self.assertEqual(warnings_for(auth=guests(push=["**"])), "")
