"""The records that error trackers get through ``logging``."""

import io
import logging
import traceback

from twisted.internet.defer import maybeDeferred
from twisted.internet.task import Clock
from twisted.logger import Logger, LoggingFile, STDLibLogObserver, capturedLogs
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.hosting.error_log import TRACEBACKS_PER_S_MAX, ErrorKind, ErrorLog
from relay.hosting.error_records import without_forwarding
from relay.hosting.masked_exceptions import RELATED_EXCEPTIONS_MAX

SECRET = "open sesame"
PASSWORD = "correct horse"

# The tests' own frames count as relay's, so the application is a module of its own.
APPLICATION = {"__name__": "shop"}
exec("def buy(error):\n    basket = 3\n    raise error", APPLICATION)


def raised(error, password=PASSWORD):
    try:
        APPLICATION["buy"](error)
    except BaseException:  # noqa: BLE001
        return error


def frames_of(exception):
    return [frame for frame, _ in traceback.walk_tb(exception.__traceback__)]


class DetailedError(Exception):
    def __init__(self, status, detail):
        self.status = status
        self.detail = detail


class Tracker(logging.Handler):
    def __init__(self):
        super().__init__()
        self.records = []

    def emit(self, record):
        self.records.append(record)


class ReportCase(SynchronousTestCase):
    def setUp(self):
        self.masked = []
        self.log = ErrorLog(Clock().seconds, self.mask)
        self.tracker = Tracker()
        self.patch(logging.root, "handlers", [self.tracker])

    def mask(self, text):
        self.masked.append(text)
        return text.replace(SECRET, "***")

    def report(self, error, source="orders.buy"):
        self.log.report("shop", ErrorKind.HANDLER, source, error, PASSWORD)

    def reported(self, error):
        self.report(error)
        return self.tracker.records[-1].exc_info[1]

    def formatted(self, error):
        self.report(error)
        return logging.Formatter().format(self.tracker.records[-1])


class RecordTests(ReportCase):
    def test_record_names_the_code_that_failed(self):
        self.report(raised(ValueError()))
        (record,) = self.tracker.records
        self.assertEqual((record.name, record.levelname), ("relay.application", "ERROR"))
        self.assertEqual(record.getMessage(), "shop: the handler orders.buy failed")

    def test_every_repeat_is_counted_and_emitted(self):
        for _ in range(3):
            self.report(raised(ValueError()))
        self.assertEqual((self.log.total("shop"), len(self.tracker.records)), (3, 3))

    def test_expected_error_is_not_emitted(self):
        self.log.record("shop", ErrorKind.HANDLER, "orders.buy", raised(ValueError()))
        self.assertEqual(self.tracker.records, [])

    def test_frequent_repeat_masks_only_what_the_error_log_shows_of_it(self):
        for _ in range(TRACEBACKS_PER_S_MAX + 1):
            self.report(raised(ValueError("earlier")))
        self.masked.clear()
        self.report(raised(ValueError("latest")))
        self.assertEqual(self.masked, ["ValueError: latest", "orders.buy"])

    def test_broken_handler_is_logged_once(self):
        self.tracker.addFilter(lambda record: 1 / 0)
        with capturedLogs() as events:
            self.report(raised(ValueError()))
            self.report(raised(ValueError()))
        self.assertEqual([event["error"] for event in events], ["ZeroDivisionError: division by zero"])


class MaskingTests(ReportCase):
    def test_message(self):
        text = self.formatted(raised(ValueError(f"{SECRET}, {PASSWORD} and redis://ann:pw@db")))
        self.assertEqual(text.splitlines()[-1], "ValueError: ***, ******** and redis://********@db")

    def test_source(self):
        self.report(raised(ValueError()), source=SECRET)
        self.assertEqual(self.tracker.records[0].getMessage(), "shop: the handler *** failed")

    def test_cause_context_and_note(self):
        error = raised(ValueError())
        error.__cause__ = raised(KeyError(SECRET))
        error.__cause__.__context__ = raised(OSError(2, SECRET))
        error.add_note(f"tried {SECRET}")
        lines = self.formatted(error).splitlines()
        self.assertLessEqual({"KeyError: '***'", "FileNotFoundError: [Errno 2] ***", "tried ***"}, set(lines))

    def test_members_of_a_group(self):
        inner = ExceptionGroup("inner", [raised(ValueError(SECRET))])
        text = self.formatted(raised(BaseExceptionGroup(SECRET, [inner, SystemExit(SECRET)])))
        self.assertIn("ValueError: ***", text)
        self.assertIn("SystemExit: ***", text)
        self.assertNotIn(SECRET, text)

    def test_arguments_and_attributes(self):
        masked = self.reported(raised(DetailedError(402, {"key": SECRET})))
        self.assertEqual((masked.status, masked.detail), (402, "{'key': '***'}"))
        self.assertNotIn(SECRET, repr((masked, masked.args, vars(masked))))

    def test_original_is_unchanged(self):
        error = raised(ValueError(SECRET))
        error.__context__ = context = KeyError()
        frames = frames_of(error)
        self.formatted(error)
        self.assertEqual((error.args, error.__context__, vars(error)), ((SECRET,), context, {}))
        self.assertEqual(frames_of(error), frames)

    def test_type_is_kept(self):
        self.report(raised(DetailedError(402, "")))
        kind, masked, _ = self.tracker.records[0].exc_info
        self.assertIs(kind, DetailedError)
        self.assertIsInstance(masked, DetailedError)
        self.assertEqual((type(masked).__module__, type(masked).__name__), (__name__, "DetailedError"))

    def test_cycle_of_causes(self):
        error = raised(ValueError())
        error.__cause__ = error
        masked = self.reported(error)
        self.assertIs(masked.__cause__, masked)

    def test_huge_group_is_cut(self):
        masked = self.reported(ExceptionGroup("many", [ValueError() for _ in range(1000)]))
        self.assertEqual(len(masked.exceptions), RELATED_EXCEPTIONS_MAX)


class FrameTests(ReportCase):
    def test_only_the_applications_frames_have_variables(self):
        relays, applications = frames_of(self.reported(raised(ValueError())))
        self.assertEqual((relays.f_code.co_name, dict(relays.f_locals)), ("raised", {}))
        self.assertEqual(applications.f_locals["basket"], 3)

    def test_frames_of_a_cause(self):
        error = ValueError()
        error.__cause__ = raised(KeyError())
        self.assertEqual(dict(frames_of(self.reported(error).__cause__)[0].f_locals), {})

    def test_twisteds_frames_have_no_variables(self):
        reported = maybeDeferred(APPLICATION["buy"], ValueError())
        reported.addErrback(lambda failure: failure.raiseException()).addErrback(self.reported)
        frames = frames_of(self.successResultOf(reported))
        twisteds = [frame for frame in frames if "twisted" in frame.f_code.co_filename]
        self.assertEqual({len(frame.f_locals) for frame in twisteds}, {0})

    def test_locations_are_kept(self):
        error = raised(ValueError())
        self.assertEqual(
            traceback.extract_tb(self.reported(error).__traceback__), traceback.extract_tb(error.__traceback__)
        )

    def test_failure_that_has_waited_in_a_deferred_keeps_its_locations(self):
        failure = Failure(raised(ValueError()))
        failure.cleanFailure()
        self.assertEqual([frame.f_code.co_name for frame in frames_of(self.reported(failure))], ["raised", "buy"])


class DuplicateTests(ReportCase):
    def test_record_without_a_handler_is_not_printed(self):
        self.patch(logging.root, "handlers", [])
        self.patch(logging, "lastResort", self.tracker)
        self.report(raised(ValueError()))
        self.assertEqual(self.tracker.records, [])

    def test_record_does_not_reach_twisteds_log_through_a_redirected_stream(self):
        events = []
        handler = logging.StreamHandler(LoggingFile(Logger(observer=events.append)))
        logging.root.addHandler(handler)
        self.report(raised(ValueError()))
        self.assertEqual((events, handler.filters), ([], []))

    def test_record_reaches_other_streams(self):
        stream = io.StringIO()
        logging.root.addHandler(logging.StreamHandler(stream))
        self.report(raised(ValueError("sold out")))
        self.assertIn("ValueError: sold out", stream.getvalue())

    def test_record_reaches_a_handler_that_only_takes_twisteds_log(self):
        stream = io.StringIO()
        handler = logging.StreamHandler(stream)
        logging.getLogger("twisted").addHandler(handler)
        self.addCleanup(logging.getLogger("twisted").removeHandler, handler)
        self.report(raised(ValueError("sold out")))
        self.assertEqual(stream.getvalue().count("ValueError: sold out"), 1)

    def test_host_that_forwards_twisteds_log_gets_only_the_masked_record(self):
        twisted_log = Logger(observer=STDLibLogObserver())
        error = raised(ValueError())
        self.report(error)
        with without_forwarding(error):
            twisted_log.failure("the handler failed", Failure(error))
            twisted_log.failure("something else failed", Failure(raised(KeyError())))
        names = [(record.name, record.exc_info[0]) for record in self.tracker.records]
        self.assertEqual(names, [("relay.application", ValueError), ("twisted", KeyError)])
