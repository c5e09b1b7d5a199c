"""The bounded log of the application's errors."""

import gc
import weakref

from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.hosting import error_log
from relay.hosting.error_log import ErrorKind, ErrorLog


def raised(error):
    try:
        raise error
    except Exception:  # noqa: BLE001
        return error


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


class ErrorLogTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.log = ErrorLog(self.clock.seconds, lambda text: text.replace("open sesame", "***"))

    def record(self, error, owner="shop", source="buy"):
        self.log.record(owner, ErrorKind.HANDLER, source, error)
        return list(self.log)[-1]

    def test_repeats_share_an_entry_with_a_recent_message(self):
        self.record(raised(ValueError("order 1")))
        self.clock.advance(5)
        entry = self.record(raised(ValueError("order 2")))
        self.assertEqual(list(self.log), [entry])
        self.assertEqual((entry.count, entry.first_at, entry.last_at, entry.message), (2, 0, 5, "ValueError: order 2"))

    def test_quick_repeats_show_the_latest_error(self):
        for number in range(3):
            entry = self.record(raised(ValueError(f"order {number}")))
        self.assertEqual(entry.message, "ValueError: order 2")
        self.assertIn("order 2", entry.traceback)

    def test_traceback_in_a_flood_says_that_it_is_an_earlier_one(self):
        for number in range(100):
            entry = self.record(raised(ValueError(f"order {number}")))
        self.assertEqual((entry.message, entry.traceback.count("an earlier repeat")), ("ValueError: order 99", 1))

    def test_noisy_owner_displaces_only_its_own_entries(self):
        self.record(ValueError(), owner="quiet")
        for number in range(200):
            self.record(ValueError(), source=str(number))
        self.assertEqual([entry.source for entry in self.log], ["buy", *map(str, range(150, 200))])
        self.assertEqual(self.log.total("shop"), 200)

    def test_long_texts_are_shortened_after_masking(self):
        entry = self.record(raised(ValueError("open sesame" * 10_000)), source="s" * 5000)
        self.assertLessEqual(len(entry.source), error_log.SOURCE_CHARS_MAX)
        self.assertLessEqual(len(entry.message), error_log.MESSAGE_CHARS_MAX)
        self.assertLessEqual(len(entry.traceback), error_log.TRACEBACK_CHARS_MAX)
        self.assertEqual(set(entry.message.removeprefix("ValueError:")), set("* …"))

    def test_exception_is_not_kept_alive(self):
        error = raised(UnprintableError())
        reference = weakref.ref(error)
        self.record(error)
        del error
        gc.collect()
        self.assertIsNone(reference())

    def test_exception_without_a_printable_message(self):
        self.assertIn("UnprintableError", self.record(raised(UnprintableError())).message)

    def test_lone_surrogate_is_escaped(self):
        self.assertEqual(self.record(ValueError("\udc80")).message, r"ValueError: \udc80")

    def test_failure_that_has_waited_in_a_deferred_keeps_its_frames(self):
        failure = Failure(raised(ValueError()))
        failure.cleanFailure()
        self.assertIn("in raised", self.record(failure).traceback)
