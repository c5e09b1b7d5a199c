"""Tests that the charts keep the past of processes that stop, die or are replaced."""

import concurrent.futures.thread
import tempfile
from pathlib import Path

import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.charts import ChartOperations
from relay.admin.monitoring import chart_archive, chart_file, chart_recorder
from relay.admin.monitoring.chart_archive import ChartArchive, Event, Source, add_up
from relay.admin.monitoring.chart_file import FILE_NAME, SAVE_EVERY_TICKS, ChartFile
from relay.admin.monitoring.chart_recorder import ChartRecorder, Peers, new_token
from relay.admin.monitoring.timeseries import Sample
from relay.admin.schema.charts import CHARTS, AskCharts
from relay.config import Config
from relay.errors import Unavailable
from relay.node.assembly import service_classes
from relay.node.charts import ChartService
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.test.support.fixtures.core import Core

START_S = 1_800_000_000
IDLE = Sample._make([0] * len(Sample._fields))


class Process:
    """A process with a fixed number of sessions, which receives ten frames a second. It is its own ``PeerRequests``."""

    def __init__(self, case, node, sessions, name):
        self.case = case
        self.node = node
        self.sessions = sessions
        self.handler = None
        source = Source(new_token(), node, str(node), name, True)
        self.recorder = ChartRecorder(source, case.time, self, lambda peers: Peers([], peers))
        self.dispatcher = AdminDispatcher(Clock())
        ChartOperations(self.dispatcher, self.recorder, case.time)

    def tick(self):
        self.recorder.tick(IDLE._replace(sessions=self.sessions, received=10 * self.case.now_s, lag_ms=self.node))

    def register(self, method, content_type, handler):
        self.handler = handler

    def peers(self):
        return [node for node in self.case.processes if node != self.node]

    def call(self, node, method, content, result_type):
        handler = self.case.processes[node].handler
        if handler is None:
            return fail(Unavailable("no answer"))
        return succeed(msgspec.msgpack.decode(msgspec.msgpack.encode(handler(content)), type=result_type))

    def call_each(self, nodes, *request):
        calls = [self.call(node, *request).addErrback(lambda failure: failure.value) for node in nodes]
        return succeed(list(map(self.case.successResultOf, calls)))


class ChartCase(SynchronousTestCase):
    def setUp(self):
        self.now_s = START_S
        self.processes = {}

    def time(self):
        return self.now_s

    def start(self, node, sessions, name=""):
        process = self.processes[node] = Process(self, node, sessions, name or f"n{node}")
        return process

    def run_for(self, seconds):
        for _ in range(seconds):
            for process in self.processes.values():
                process.tick()
            self.now_s += 1

    def charts(self, node, realm="", **request):
        shown = self.processes[node].dispatcher.execute(CHARTS, AskCharts(**request), Caller(name="ann", realm=realm))
        return self.successResultOf(Deferred.fromCoroutine(shown))

    def values(self, node, figure="sessions", **request):
        return next(list(each.values) for each in self.charts(node, **request).series if each.figure == figure)

    def marks(self, node, **request):
        return [(mark.event, mark.of_node) for mark in self.charts(node, **request).marks]


class ClusterTests(ChartCase):
    def setUp(self):
        super().setUp()
        for node, sessions in ((1, 1), (2, 20), (3, 300)):
            self.start(node, sessions)
        self.run_for(30)

    def kill(self, node):
        """Remove a node whose rows have all been passed on, so that the expected figures are exact."""
        self.charts(1)
        del self.processes[node]

    def test_figures_are_added_up_but_the_lag_is_the_worst(self):
        self.assertEqual([set(self.values(1, figure)) for figure in ("received", "lag_ms")], [{30}, {3}])

    def test_past_is_unchanged_on_both_survivors(self):
        """Only one of them had been asked, so the other learns the dead node's last seconds from it."""
        before = self.values(1)
        del self.processes[3]
        self.run_for(10)
        self.assertEqual(set(before), {321})
        self.assertEqual(self.values(1)[: len(before)], before)
        self.assertEqual(self.values(1)[-1], 21)
        self.assertEqual(self.values(2), self.values(1))

    def test_past_outlives_the_replacement_of_every_node(self):
        self.patch(chart_recorder, "REPLY_ROWS_MAX", 7)
        before = self.values(1)
        for node in (1, 2, 3):
            del self.processes[node]
            self.start(node + 10, 0)
            self.run_for(6)
        self.assertEqual(self.values(13)[: len(before)], before)

    def test_day_has_the_last_minute_of_a_dead_node(self):
        self.kill(3)
        self.run_for(100)
        self.assertEqual(self.values(1, span="day"), [21 + 300 * 29 / 60, 21])

    def test_restart_within_a_minute_is_not_counted_twice(self):
        self.kill(3)
        self.start(3, 300)
        self.run_for(100)
        self.assertEqual(self.values(1, span="day"), [21 + 300 * 59 / 60, 321])

    def test_node_with_a_new_number_has_its_past_and_a_gap(self):
        self.kill(3)
        self.run_for(5)
        self.start(4, 7, name="n3")
        self.run_for(5)
        self.assertEqual(self.values(1, of_node="4"), [300] * 29 + [0] * 6 + [7] * 3)
        self.assertEqual(self.charts(1, of_node="4").gaps, tuple(range(29, 35)))

    def test_events_are_marked_on_other_nodes(self):
        del self.processes[3]
        self.processes[2].recorder.note(Event.FAILOVER)
        self.run_for(10)
        self.assertEqual(self.marks(1)[3:], [("stop", "n3"), ("failover", "n2")])

    def test_suspended_node_is_marked_as_paused_and_resumed(self):
        suspended = self.processes.pop(3)
        self.run_for(15)
        self.processes[3] = suspended
        self.run_for(10)
        self.assertEqual(self.marks(1)[3:], [("pause", "n3"), ("resume", "n3")])

    def test_stop_comes_before_the_start_in_the_same_minute(self):
        self.run_for(40)
        self.kill(3)
        self.start(3, 300)
        self.run_for(120)
        self.assertEqual(self.marks(1, span="day")[3:], [("stop", "n3"), ("start", "n3")])

    def test_key_of_one_realm_gets_no_names_of_nodes(self):
        self.assertEqual(self.marks(1, realm="tenant"), [])

    def test_key_of_one_realm_cannot_probe_for_a_name(self):
        self.assertEqual(self.values(1, realm="tenant", of_node="n2"), [])

    def test_silent_node_is_reported(self):
        self.processes[3].handler = None
        self.run_for(4)
        self.assertEqual([(each.node, each.why) for each in self.charts(1).silent], [("3", "no answer")])

    def test_one_node_reports_the_departed(self):
        del self.processes[1]
        departed = [[run.source.name for run in each.recorder.departed_runs(1)] for each in self.processes.values()]
        self.assertEqual(departed, [["n1"], []])

    def test_too_many_rows_shorten_the_charts(self):
        self.patch(chart_archive, "ROWS_MAX", 200)
        self.run_for(100)
        runs = self.processes[1].recorder.archive.seconds.runs.values()
        self.assertLess(sum(run.end - run.first for run in runs), 220)
        self.assertEqual(set(self.values(1)), {321})

    def test_crash_loop_leaves_a_bounded_number_of_runs(self):
        self.patch(chart_archive, "RUNS_MAX", 20)
        for _ in range(40):
            self.start(3, 300)
            self.run_for(4)
        self.assertLess(len(self.processes[1].recorder.archive.seconds.runs), 23)


class SingleProcessTests(ChartCase):
    def setUp(self):
        super().setUp()
        self.process = self.start(1, 5)
        self.run_for(10)

    def test_short_stall_gets_the_average_rate(self):
        self.now_s += 4
        self.run_for(10)
        self.assertEqual((set(self.values(1, "received")), self.charts(1).gaps), ({10}, ()))

    def test_long_pause_is_a_gap(self):
        self.now_s += 20
        self.run_for(10)
        self.assertEqual(self.charts(1).gaps, tuple(range(9, 30)))

    def test_two_ticks_in_one_second_make_one_row(self):
        self.process.tick()
        self.run_for(10)
        self.assertEqual(set(self.values(1)), {5})

    def test_recording_continues_after_the_clock_is_set_back(self):
        self.now_s -= 3600
        self.run_for(10)
        self.assertEqual(self.values(1), [5] * 8)

    def test_old_rows_are_deleted(self):
        self.process.recorder.archive.advance(self.now_s + 2 * 86_400)
        archive = self.process.recorder.archive
        self.assertEqual([(each.runs, each.totals) for each in (archive.seconds, archive.minutes)], [({}, {})] * 2)


class ServiceTests(SynchronousTestCase):
    def test_cancelled_call_is_not_a_rejection(self):
        config = Config(data=self.mktemp())
        node = NodeServices(config, Core().clock, service_classes(config))
        hub = node[CoreService].hub
        charts = node[ChartService]
        samples = []
        self.patch(charts.recorder, "tick", samples.append)
        hub.metrics.errors.update({"cancelled": 5, "denied": 2})
        charts.tick(0)
        self.assertEqual([sample.errors for sample in samples], [2])


class FileTests(ChartCase):
    def setUp(self):
        super().setUp()
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.path = self.directory / FILE_NAME
        self.archive = self.start(1, 5).recorder.archive

    def record_and_save(self, directory):
        """Write the file after 70 seconds, and append 10 more."""
        file = ChartFile(directory)
        self.run_for(70)
        for _ in range(SAVE_EVERY_TICKS):
            file.tick(self.archive)
        self.run_for(10)
        file.close(self.archive)

    def test_lasting_failure_is_logged_once(self):
        self.patch(chart_file, "REWRITE_EVERY_TICKS", 0)
        with capturedLogs() as events:
            self.record_and_save(self.directory / "missing")
        self.assertEqual(sum("cannot be saved" in event["log_format"] for event in events), 1)

    def load(self):
        archive = ChartArchive(self.now_s)
        ChartFile(self.directory).load(archive)
        return archive

    def test_saved_rows_are_loaded(self):
        self.record_and_save(self.directory)
        self.assertEqual(self.load().read_after({}), self.archive.read_after({}))

    def test_rows_are_saved_after_the_main_thread_has_ended(self):
        self.patch(concurrent.futures.thread, "_shutdown", True)
        self.record_and_save(self.directory)
        self.assertEqual(self.load().read_after({}), self.archive.read_after({}))

    def test_torn_record_loses_only_its_own_rows(self):
        self.record_and_save(self.directory)
        self.path.write_bytes(self.path.read_bytes()[:-3])
        self.assertEqual(len(add_up(self.load().seconds.runs.values())), 69)

    def test_other_content_is_ignored(self):
        self.path.write_bytes(b"something else")
        self.assertEqual(self.load().read_after({}), [])

    def test_failed_write_is_not_followed_by_an_append(self):
        """An append would create a file without a header, or follow a torn record."""
        self.path.mkdir()
        file = ChartFile(self.directory)
        self.run_for(10)
        for _ in range(SAVE_EVERY_TICKS):
            file.tick(self.archive)
        file._finish_write()
        self.path.rmdir()
        file.close(self.archive)
        self.assertFalse(self.path.exists())
