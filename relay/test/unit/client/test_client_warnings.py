"""The client warns once of a subscription that would otherwise receive nothing in silence."""

from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.links import capture_log_lines

RETAINING = [
    {"pattern": "temp.*", "retained": True},
    {"pattern": "door.*", "history": {"retained": True}},
    {"pattern": "kept.hidden", "retained": True},
]


class WarningTests(InProcessCase):
    def setUp(self):
        self.start(channels=[{"pattern": "kept.*", "history": {"messages_max": 2}}, *RETAINING])
        self.client = self.connect_outside()
        for channel in ("kept.complete", *["kept.trimmed", "kept.other"] * 3):
            self.wait(self.client.publish(channel, 1))
        self.lines = capture_log_lines(self)

    def subscribe(self, name, **options):
        return self.wait(self.client.subscribe(name, **options))

    def test_each_foreign_wildcard_warns_once(self):
        for ending in (".>", "/#", ":*"):
            self.subscribe(f"orders{ending}")
            self.subscribe(f"users{ending}")
            [line] = self.lines
            self.assertIn(f'"{ending}" is not a wildcard, so the subscription to orders{ending} ', line)
            self.lines.clear()

    def test_ordinary_names_and_patterns_do_not_warn(self):
        for name in ("orders.*", "orders.**", "orders:1", "orders/#1"):
            self.subscribe(name)
        self.assertEqual(self.lines, [])

    def test_since_0_warns_once_if_nothing_is_replayed(self):
        self.assertIs(self.subscribe("kept.trimmed", since=0).recovered, False)
        self.subscribe("kept.other", since=0)
        [line] = self.lines
        self.assertIn("since=0 replays nothing of kept.trimmed", line)

    def view(self, pattern):
        self.wait(self.client.last_values_view(pattern)).close()

    def test_empty_view_without_a_rule_warns_once(self):
        self.view("van.*")
        self.view("bus.*")
        [line] = self.lines
        self.assertIn('channels: [{pattern: "van.*", retained: true}]', line)

    def test_empty_view_warns_if_an_earlier_rule_hides_the_one_that_retains(self):
        self.view("kept.hidden")
        [line] = self.lines
        self.assertIn("set retained: true in the first rule that matches", line)

    def test_empty_view_does_not_warn_if_a_rule_retains_any_of_its_channels(self):
        for pattern in ("temp.a", "temp.*", "door.*", "*.a", "**"):
            self.view(pattern)
        self.assertEqual(self.lines, [])

    def test_view_with_a_value_does_not_warn(self):
        self.wait(self.client.publish("van.1", 1, flags=["retained"]))
        self.view("van.*")
        self.assertEqual(self.lines, [])

    def test_replay_that_works_does_not_warn(self):
        self.subscribe("kept.complete", since=0)
        self.assertEqual(self.lines, [])

    def test_failed_replay_from_a_position_does_not_warn(self):
        self.assertIs(self.subscribe("kept.trimmed", since=(1, "earlier")).recovered, False)
        self.assertEqual(self.lines, [])

    def test_since_0_does_not_warn_a_client_with_on_recovered(self):
        client = self.connect_outside(on_recovered=lambda channel, recovered: None)
        self.lines.clear()  # The node has logged the login.
        self.assertIs(self.wait(client.subscribe("kept.trimmed", since=0)).recovered, False)
        self.assertEqual(self.lines, [])
