"""Tests that a recurring job produces one message per scheduled time, despite restarts and clock changes."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.queues import QueueRule
from relay.config.schedules import Schedule
from relay.core.queues import schedule_progress
from relay.core.queues.schedule_records import FILE_NAME
from relay.core.queues.schedules import RETRY_S, SHARE_RETRY_S
from relay.errors import Unavailable
from relay.node.checks.config import problems
from relay.test.support.fixtures.links import capture_log_lines
from relay.test.support.fixtures.queue import QueueCore

HOURLY = Schedule(name="clean", cron="0 * * * *", queue="jobs", value={"what": "all"})
PUNCTUAL = replace(HOURLY, missed_s=300)


class CheckTests(SynchronousTestCase):
    def test_errors_name_their_setting(self) -> None:
        config = Config(schedules=(HOURLY, Schedule(name="clean", cron="x", queue="$own")))
        reported = [problem for problem in problems(config) if problem.startswith("schedules")]
        self.assertEqual(
            [problem.partition(":")[0] for problem in reported],
            [
                "schedules[1].name",
                "schedules[1].queue",
                "schedules[1].cron",
            ],
        )


class ScheduleCase(SynchronousTestCase):
    is_store_in_memory = False

    def started(self, *schedules: Schedule, before: QueueCore | None = None, away_s: float = 0.0) -> QueueCore:
        """Start a node. With ``before``, use the store of that node, which stopped ``away_s`` seconds ago."""
        config = Config(schedules=schedules or (HOURLY,), queues=(QueueRule(pattern="jobs", messages_max=9),))
        core = QueueCore(config=config, store=before and before.queue_store)
        if before is not None:
            core.pass_time(before.now + away_s - core.now)
        core.queues.schedules.records.load(self.directory, self.is_new)
        core.queues.schedules.progress.load(self.directory)
        core.queues.schedules.progress.is_store_in_memory = self.is_store_in_memory
        self.is_new = False
        self.prepare(core)
        core.turn()
        core.queues.schedules.start()
        core.turn()
        return core

    def prepare(self, core: QueueCore) -> None:
        """Change a node before its schedules start."""

    def replace_disk(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.is_new = True

    def jobs(self, core: QueueCore) -> list[int]:
        """Return when each waiting job was enqueued, in seconds since the first full hour."""
        jobs: list[Any] = []
        core.queue_store.load("default", "jobs", 0, 100, False, lambda items: jobs.extend(items))  # type: ignore[arg-type]
        return [round(job.at_ms / 1000 - self.hour) for job in jobs]

    def setUp(self) -> None:
        self.replace_disk()
        core = QueueCore()
        self.hour = (core.hub.unix_time() // 3600 + 1) * 3600
        self.wait_s = self.hour - core.hub.unix_time()


class ScheduleTests(ScheduleCase):
    def test_job_runs_at_each_scheduled_time(self) -> None:
        core = self.started()
        core.pass_time(self.wait_s - 1)
        self.assertEqual(self.jobs(core), [])
        core.pass_time(3600 * 2 + 2)
        self.assertEqual(self.jobs(core), [0, 3600, 7200])
        worker = core.worker()
        self.assertEqual(core.deliveries(worker)[0], (1, b'{"what":"all"}'))

    def test_restart_catches_up_without_repeating(self) -> None:
        core = self.started()
        core.pass_time(self.wait_s + 5)
        for _ in range(2):
            core = self.started(before=core, away_s=20)
        self.assertEqual(self.jobs(core), [0])

        core.pass_time(3500)
        core = self.started(before=core, away_s=200)
        self.assertEqual(self.jobs(core), [0, 3745])

    def test_run_that_is_later_than_missed_s_is_skipped(self) -> None:
        core = self.started(PUNCTUAL, before=self.started(PUNCTUAL), away_s=self.wait_s + 301)
        self.assertEqual(self.jobs(core), [])

    def test_clock_jumps_never_repeat_a_job(self) -> None:
        core = self.started()
        core.pass_time(self.wait_s + 5)

        core.set_clock(-1800)
        core.pass_time(3590)
        self.assertEqual(len(self.jobs(core)), 1)
        core.pass_time(1810)
        self.assertEqual(len(self.jobs(core)), 2)

        core.set_clock(5 * 3600 + 600)
        core.pass_time(1)
        self.assertEqual(len(self.jobs(core)), 3, "only the latest run is made up")

    def test_schedule_recovers_from_wrong_clock(self) -> None:
        """After a clock that was a year ahead is corrected, the jobs continue without waiting a year."""
        year_s = 365 * 86_400
        core = self.started(PUNCTUAL)
        core.set_clock(year_s)
        core.pass_time(self.wait_s + 5)
        self.assertEqual(len(self.jobs(core)), 1)

        core.set_clock(-year_s)
        core.pass_time(3590)
        self.assertEqual(len(self.jobs(core)), 1)
        core.pass_time(10)
        self.assertEqual(len(self.jobs(core)), 2)

    def test_job_waits_for_space_in_queue(self) -> None:
        core = self.started()
        ann = core.connect("ann")
        for _ in range(9):
            core.put(ann)
        core.pass_time(self.wait_s + 1)
        self.assertEqual(len(self.jobs(core)), 9)

        core.command(core.connect("ann"), "purge")
        core.pass_time(RETRY_S + 1)
        self.assertEqual(len(self.jobs(core)), 1)

    def test_job_waits_for_space_until_the_next_run_and_logs_that_once(self) -> None:
        log = capture_log_lines(self)
        core = self.started()
        ann = core.connect("ann")
        for _ in range(9):
            core.put(ann)
        core.pass_time(self.wait_s + 3000)

        core.command(core.connect("ann"), "purge")
        core.pass_time(RETRY_S + 1)
        self.assertEqual(len(self.jobs(core)), 1)
        self.assertEqual(sum("no message was put" in line for line in log), 1)

    def test_schedules_can_change_at_run_time(self) -> None:
        core = self.started()
        core.pass_time(self.wait_s + 5)
        new = Schedule(name="new", cron="*/10 * * * *", queue="jobs")
        core.hub.reconfigure(Config(schedules=(new,)))
        core.queues.schedules.reconfigure()
        core.pass_time(3600)
        self.assertEqual(self.jobs(core), [600 * index for index in range(7)])


YEARLY = Schedule(name="other", cron="@yearly", queue="jobs")


class NewScheduleTests(ScheduleCase):
    def restart_after_the_hour(self, core, *schedules):
        """Start the next node two minutes after ``HOURLY`` was due."""
        return self.started(*schedules, before=core, away_s=self.hour + 120 - core.hub.unix_time())

    def test_new_node_does_not_catch_up(self):
        self.assertEqual(self.jobs(self.restart_after_the_hour(QueueCore())), [])

    def test_unchanged_schedule_catches_up(self):
        self.assertEqual(self.jobs(self.restart_after_the_hour(self.started())), [120])

    def test_added_schedule_does_not_catch_up_even_after_another_restart(self):
        core = self.restart_after_the_hour(self.started(YEARLY), YEARLY, HOURLY)
        core = self.started(YEARLY, HOURLY, before=core, away_s=10)
        self.assertEqual(self.jobs(core), [])
        core.pass_time(3500)
        self.assertEqual(self.jobs(core), [3600])

    def test_first_schedule_of_a_node_does_not_catch_up(self):
        core = QueueCore()
        core.queues.schedules.records.load(self.directory, is_new=True)
        core.queues.schedules.start()
        self.is_new = False
        self.assertEqual(self.jobs(self.restart_after_the_hour(core)), [])

    def test_changed_time_does_not_repeat_the_job(self):
        core = self.started()
        core.pass_time(self.wait_s + 5)
        self.assertEqual(self.jobs(self.restart_after_the_hour(core, replace(HOURLY, cron="1 * * * *"))), [0])

    def test_schedule_that_a_reload_added_catches_up(self):
        core = self.started(YEARLY)
        core.hub.reconfigure(Config(schedules=(HOURLY,)))
        core.queues.schedules.reconfigure()
        self.assertEqual(self.jobs(self.restart_after_the_hour(core)), [120])

    def test_schedule_that_was_removed_in_between_is_new(self):
        core = self.started(YEARLY, before=self.started(), away_s=1)
        self.assertEqual(self.jobs(self.restart_after_the_hour(core)), [])

    def test_longer_missed_s_makes_up_a_run(self):
        core = self.started(replace(HOURLY, missed_s=0))
        self.assertEqual(self.jobs(self.restart_after_the_hour(core)), [120])

    def test_schedule_of_an_earlier_release_catches_up_once(self):
        self.is_new = False
        core = self.restart_after_the_hour(QueueCore())
        self.assertEqual(self.jobs(self.started(before=core, away_s=10)), [120])

    def test_damaged_file_loses_no_run(self):
        core = self.started()
        (self.directory / FILE_NAME).write_text("[{")
        self.assertEqual(self.jobs(self.restart_after_the_hour(core)), [120])


class MissedRunTests(ScheduleCase):
    def restart_at(self, core, at_s, *schedules):
        """Start the next node ``at_s`` seconds after the first full hour."""
        core.pass_time(1)
        return self.started(*schedules, before=core, away_s=self.hour + at_s - core.hub.unix_time())

    def forget_progress(self, core):
        core.pass_time(1)
        (self.directory / schedule_progress.FILE_NAME).unlink()

    def make_records_old(self, core):
        """Leave the records that relay 1.1 writes."""
        self.forget_progress(core)
        file = self.directory / FILE_NAME
        file.write_text(without_stored_time(file.read_text()))

    def test_first_run_is_made_up_however_late(self):
        self.assertEqual(self.jobs(self.restart_at(self.started(), 3000)), [3000])

    def test_only_the_latest_run_is_made_up(self):
        self.assertEqual(self.jobs(self.restart_at(self.started(), 9000)), [9000])

    def test_store_alone_prevents_a_late_repeat(self):
        core = self.restart_at(self.started(), 600)
        self.forget_progress(core)
        self.assertEqual(self.jobs(self.restart_at(core, 3000)), [600])

    def test_new_or_changed_schedule_makes_up_nothing(self):
        core = self.restart_at(self.started(), 3000, replace(HOURLY, value="other"), replace(HOURLY, name="new"))
        self.assertEqual(self.jobs(core), [])

    def test_upgrade_makes_up_no_run_that_may_have_happened(self):
        core = self.started()
        self.make_records_old(core)
        core = self.restart_at(core, 301)
        self.forget_progress(core)
        self.assertEqual(self.jobs(self.restart_at(core, 600)), [])

    def test_upgrade_makes_up_a_recent_run(self):
        core = self.started()
        self.make_records_old(core)
        self.assertEqual(self.jobs(self.restart_at(core, 299)), [299])

    def test_upgrade_makes_up_a_run_within_missed_s(self):
        core = self.started()
        self.make_records_old(core)
        self.assertEqual(self.jobs(self.restart_at(core, 3000, replace(HOURLY, missed_s=3500))), [3000])

    def test_first_run_after_the_upgrade_is_made_up(self):
        core = self.started()
        self.make_records_old(core)
        self.assertEqual(self.jobs(self.restart_at(self.restart_at(core, 600), 6000)), [6000])

    def test_lost_store_causes_no_late_repeat(self):
        core = self.restart_at(self.started(), 5)
        core.queue_store = None
        self.assertEqual(self.jobs(self.restart_at(core, 600)), [])

    def test_memory_store_causes_no_repeat(self):
        self.is_store_in_memory = True
        core = self.restart_at(self.started(), 5)
        core.queue_store = None
        self.assertEqual(self.jobs(self.restart_at(core, 20)), [])

    def test_clock_that_was_far_ahead_causes_no_late_repeat(self):
        core = self.restart_at(self.started(), 5)
        for jump_s in (365 * 86_400, -365 * 86_400):
            core.set_clock(jump_s)
            core.pass_time(2)
        before = self.jobs(core)
        self.assertEqual(self.jobs(self.restart_at(core, 600)), before)


def without_stored_time(text):
    return json.dumps(
        json.loads(text, object_hook=lambda row: {key: row[key] for key in ("name", "digest", "since_s")})
    )


class SharedRows:
    """A shared table whose changes reach a node when it synchronizes."""

    def __init__(self):
        self.rows = {}
        self.is_available = True
        self.records = None

    async def synchronize(self):
        if not self.is_available:
            raise Unavailable("there is no leader")
        for value in self.rows.values():
            self.records.row_changed(value, None)

    def want(self, table, name, value):
        self.rows[name] = value
        if value is None:
            del self.rows[name]


class SharedScheduleTests(NewScheduleTests):
    """The same rules hold if every node starts with an empty data directory, and only the table lasts."""

    store_created_s = None

    def setUp(self):
        super().setUp()
        self.tables = SharedRows()

    def prepare(self, core):
        self.tables.records = core.queues.schedules.records
        self.tables.records.store_created_s = lambda: self.store_created_s
        core.add_collaborators(shared_tables=self.tables)

    def restart_after_the_hour(self, core, *schedules):
        if self.tables.rows:
            self.replace_disk()
        return super().restart_after_the_hour(core, *schedules)

    def test_node_catches_up_once_it_can_read_the_table(self):
        core = self.started()
        self.tables.is_available = False
        core = self.restart_after_the_hour(core)
        core.pass_time(5)
        self.assertEqual(self.jobs(core), [])
        self.tables.is_available = True
        core.pass_time(2 * SHARE_RETRY_S)
        self.assertEqual(len(self.jobs(core)), 1)

    def restart_late_with_empty_disk(self, core):
        self.replace_disk()
        return self.started(before=core, away_s=self.hour + 3000 - core.hub.unix_time())

    def test_new_node_makes_up_a_late_run(self):
        self.assertEqual(self.jobs(self.restart_late_with_empty_disk(self.started())), [3000])

    def test_new_node_does_not_repeat_a_run(self):
        core = self.started()
        core.pass_time(self.wait_s + 5)
        self.assertEqual(self.jobs(self.restart_late_with_empty_disk(core)), [0])

    def test_row_of_an_earlier_release_allows_no_late_run(self):
        core = self.started()
        self.tables.rows["clean"] = without_stored_time(self.tables.rows["clean"]).encode()
        self.assertEqual(self.jobs(self.restart_late_with_empty_disk(core)), [])

    def test_store_of_an_earlier_release_catches_up(self):
        self.store_created_s = self.hour - 1
        self.assertEqual(self.jobs(self.restart_after_the_hour(QueueCore())), [120])

    def test_new_store_does_not_catch_up(self):
        self.store_created_s = self.hour + 119
        self.assertEqual(self.jobs(self.restart_after_the_hour(QueueCore())), [])

    def test_age_of_a_store_with_records_does_not_count(self):
        self.store_created_s = self.hour - 3600
        self.assertEqual(self.jobs(self.restart_after_the_hour(self.started(YEARLY))), [])


class SkippedRunTests(ScheduleCase):
    def setUp(self):
        super().setUp()
        self.log = capture_log_lines(self)

    def started(self, *schedules, **options):
        return super().started(*schedules or [PUNCTUAL], **options)

    def run_until(self, core, at_s):
        """Let time pass until ``at_s`` seconds after the first full hour."""
        core.pass_time(self.hour + at_s - core.hub.unix_time())
        return core

    def restart(self, core, at_s, *schedules):
        core.pass_time(1)
        core = self.started(*schedules, before=core, away_s=self.hour + at_s - core.hub.unix_time())
        core.pass_time(1)
        return core

    def skipped(self):
        return [line.partition(";")[0] for line in self.log if "skipped" in line]

    def hour_text(self, number):
        return f"{datetime.fromtimestamp(self.hour + 3600 * number, UTC):%Y-%m-%d %H}:00:00+00:00"

    def assert_skipped(self, hour):
        self.assertEqual(self.skipped(), [f"schedule clean: skipped the run of {self.hour_text(hour)}"])

    def test_run_during_downtime_is_reported_once(self):
        self.restart(self.restart(self.started(), 420), 600)
        self.assert_skipped(0)

    def test_run_that_is_made_up_is_not_reported(self):
        self.restart(self.restart(self.started(), 120), 600)
        self.assertEqual(self.skipped(), [])

    def test_run_before_the_downtime_is_not_reported(self):
        self.restart(self.run_until(self.started(), 5), 1800)
        self.assertEqual(self.skipped(), [])

    def test_runs_before_the_one_that_is_made_up_are_reported(self):
        core = self.restart(self.started(), 7200 + 120)
        self.assertEqual(len(self.jobs(core)), 1)
        runs = f"the runs from {self.hour_text(0)} to {self.hour_text(1)}"
        self.assertEqual(self.skipped(), [f"schedule clean: skipped {runs}"])

    def test_run_while_the_host_was_suspended_is_reported(self):
        core = self.run_until(self.started(), 5)
        core.set_clock(3600 + 600)
        core.pass_time(2)
        self.assert_skipped(1)

    def test_run_that_never_found_room_in_its_queue_is_reported(self):
        core = self.started()
        ann = core.connect("ann")
        for _ in range(9):
            core.put(ann)
        self.run_until(core, 400)
        self.assert_skipped(0)

    def test_changed_schedule_has_skipped_nothing(self):
        self.restart(self.started(), 1800, replace(HOURLY, cron="1 * * * *"))
        self.assertEqual(self.skipped(), [])

    def test_schedule_of_an_earlier_release_is_not_reported(self):
        self.is_new = False
        self.restart(QueueCore(), 1800)
        self.assertEqual(self.skipped(), [])

    def test_reports_resume_after_a_clock_that_was_far_ahead(self):
        year_s = 365 * 86_400
        core = self.started()
        for jump_s in (year_s, -year_s):
            core.set_clock(jump_s)
            core.pass_time(2)
        self.run_until(core, 5)
        self.log.clear()
        self.restart(core, 3600 + 420)
        self.assert_skipped(1)
