"""The node's errors and warnings name the remedy for a newcomer's mistake."""

from relay import errors
from relay.client import FailJob
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.links import capture_log_lines

NAMED_GUESTS = {"allow_anonymous": True, "anonymous": {"enabled": True, "names": True}}


class ProviderConflictTests(InProcessCase):
    def setUp(self):
        self.start(auth=NAMED_GUESTS)

    def register(self, **login):
        self.wait(self.connect_outside(**login).register("read", lambda call: 1))

    def conflict(self, **login):
        return str(self.assertRaises(errors.Conflict, self.register, **login))

    def test_same_user_is_told_of_device(self):
        self.register(user="sensor")
        self.assertIn("`device`", self.conflict(user="sensor"))

    def test_another_user_is_not_told_of_device(self):
        self.register(user="sensor")
        self.assertNotIn("`device`", self.conflict(user="rival"))


class PatternReplayTests(InProcessCase):
    def test_error_suggests_retained(self):
        self.start()
        subscription = self.connect_outside().subscribe("sensor.*", last=1)
        self.assertIn("`retained`", str(self.assertRaises(errors.Unsupported, self.wait, subscription)))


class DeadLetterTests(InProcessCase):
    def setUp(self):
        self.start()
        self.client = self.connect_outside()
        self.lines = capture_log_lines(self)
        self.wait(self.client.consume("mails", self.give_up))

    def give_up(self, job):
        raise FailJob()

    def fail_job(self):
        """Return the log's lines about dead letters, once another job has become one."""
        expected_count = self.hub.metrics.queue_dead + 1
        self.wait(self.client.enqueue("mails", 1))
        self.wait_until(lambda: self.hub.metrics.queue_dead == expected_count)
        return [line for line in self.lines if "has become a dead letter" in line]

    def test_dead_letter_is_logged_with_its_remedy(self):
        [line] = self.fail_job()
        self.assertIn("job 1 of queue mails", line)
        self.assertIn("`relay queue requeue`", line)

    def test_further_ones_are_counted_in_the_next_minute(self):
        self.fail_job()
        self.assertEqual(len(self.fail_job()), 1)
        self.pass_time(60)
        [_, line] = self.fail_job()
        self.assertIn("and 1 more", line)
