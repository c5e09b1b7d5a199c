"""Tests for the node's logging: levels per logger, the text and JSON formats, and the log file."""

from __future__ import annotations

import io
import json
import os
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.logger import ILogFilterPredicate, ILogObserver, Logger, LogLevel, PredicateResult
from twisted.python import log as legacy_log
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.config import Log
from relay.errors import ConfigError
from relay.node.process import logs
from relay.test.support.requirements import require

MOMENT_S = 1_735_787_045.6789
MOMENT = "2025-01-02T03:04:05.678Z"


def event(**values: Any) -> dict[str, Any]:
    return {
        "log_time": MOMENT_S,
        "log_level": LogLevel.info,
        "log_namespace": "relay.core.sessions",
        "log_format": "",
    } | values


class LevelsTests(SynchronousTestCase):
    def level(self, levels: logs.LogLevelFilter, name: str) -> str:
        return str(levels.level(name).name)

    def test_longest_prefix_decides_level(self):
        levels = logs.LogLevelFilter(Log(level="warn", levels={"relay": "info", "relay.core": "debug"}))
        resolved = {
            name: self.level(levels, name) for name in ("relay", "relay.core.sessions", "relay.corex", "twisted", "")
        }
        self.assertEqual(
            resolved,
            {"relay": "info", "relay.core.sessions": "debug", "relay.corex": "info", "twisted": "warn", "": "warn"},
        )

    def test_level_change_applies_immediately(self):
        levels = logs.LogLevelFilter(Log())
        debug = event(log_level=LogLevel.debug)
        self.assertIs(levels(debug), PredicateResult.no)
        levels.configure(Log(levels={"relay.core": "debug"}))
        self.assertIs(levels(debug), PredicateResult.maybe)
        levels.configure(Log())
        self.assertIs(levels(debug), PredicateResult.no)

    def test_levels_work_as_twisted_filter(self):
        levels = logs.LogLevelFilter(Log(level="critical"))
        verifyObject(ILogFilterPredicate, levels)
        self.assertIs(levels({"log_format": "x"}), PredicateResult.maybe)

    def test_known_names_are_bounded(self):
        levels = logs.LogLevelFilter(Log())
        for number in range(logs.CACHED_NAMES_MAX + 10):
            levels.level(f"x{number}")
        self.assertLessEqual(len(levels._cache), logs.CACHED_NAMES_MAX)


class TextTests(SynchronousTestCase):
    def test_event_is_formatted_as_one_line(self):
        line = logs.text_line(event(log_format="session {session} begins", session="s1"))
        self.assertEqual(line, f"{MOMENT} info  relay.core.sessions: session s1 begins\n")

    def test_traceback_is_indented(self):
        written = io.StringIO()
        logger = Logger("relay.test", observer=_writer(written))
        try:
            raise ValueError("one\ntwo")
        except ValueError:
            logger.failure("it broke")
        first, *rest = written.getvalue().splitlines()
        self.assertTrue(first.endswith("critical relay.test: it broke"), first)
        self.assertTrue(rest and all(line.startswith("    ") for line in rest), rest)
        self.assertIn("ValueError: one", written.getvalue())

    @given(st.text())
    @settings(max_examples=200)
    def test_message_cannot_forge_a_line(self, text):
        line = logs.text_line(event(log_format="{text}", text=text))
        self.assertEqual((len(line.splitlines()), line[-1]), (1, "\n"), line)
        line = logs.json_line(event(log_format="{text}", text=text))
        self.assertEqual((line.count("\n"), line[-1]), (1, "\n"), line)


class JsonTests(SynchronousTestCase):
    def test_event_is_formatted_as_one_object(self):
        line = logs.json_line(event(log_format="{user} came", user="ann", tries=3, quick=True, limit=None))
        self.assertEqual(
            json.loads(line),
            {
                "time": MOMENT,
                "level": "info",
                "logger": "relay.core.sessions",
                "message": "ann came",
                "fields": {"user": "ann", "tries": 3, "quick": True, "limit": None},
            },
        )

    def test_event_without_values_has_no_fields(self):
        self.assertNotIn("fields", json.loads(logs.json_line(event(log_format="started"))))

    def test_non_json_values_become_text(self):

        class Broken:
            def __str__(self):
                raise RuntimeError("no")

        line = json.loads(
            logs.json_line(event(log_format="x", path=Path("/a"), big=2**70, broken=Broken(), half="\ud800"))
        )
        self.assertEqual(
            line["fields"],
            {
                "path": "/a",
                "big": str(2**70),
                "broken": "<Broken without text: RuntimeError>",
                "half": "\\ud800",
            },
        )

    def test_traceback_has_its_own_key(self):
        written = io.StringIO()
        logger = Logger("relay.test", observer=_writer(written, "json"))
        try:
            raise ValueError("broken")
        except ValueError:
            logger.failure("it {what}", what="failed")
        line = json.loads(written.getvalue())
        self.assertEqual(
            (line["message"], line["level"], line["fields"]), ("it failed", "critical", {"what": "failed"})
        )
        self.assertIn("ValueError: broken", line["traceback"])

    def test_legacy_events_omit_internal_values(self):
        written: list[str] = []
        publisher = legacy_log.LogPublisher()
        publisher._publishPublisher.addObserver(lambda log_event: written.append(logs.json_line(log_event)))
        publisher.msg("an old event", system="somewhere")
        line = json.loads(written[0])
        self.assertEqual((line["message"], line.get("fields")), ("an old event", None))


class WriterTests(SynchronousTestCase):
    def path(self) -> Path:
        return Path(self.mktemp())

    def observer(self, log: Log, default_file: str = "") -> logs.LogWriter:
        writer = logs.create_log_observer(log, logs.LogLevelFilter(log), default_file)
        self.addCleanup(writer.close)
        return writer

    def test_events_below_level_are_dropped(self):
        path = self.path()
        observer = self.observer(Log(file=str(path), level="warn"))
        verifyObject(ILogObserver, observer)
        observer(event(log_format="not this"))
        observer(event(log_format="but this", log_level=LogLevel.error))
        self.assertEqual(path.read_text(), f"{MOMENT} error relay.core.sessions: but this\n")

    def test_default_file_applies_without_configured_file(self):
        """A daemon has no standard output."""
        default = self.path()
        named = self.path()
        self.observer(Log(), str(default))(event(log_format="a"))
        log = Log(file=str(named))
        self.observer(log, str(default))(event(log_format="b"))
        self.assertEqual((default.read_text().count("\n"), named.read_text().count("\n")), (1, 1))

    def test_standard_output_is_used_without_file(self):
        written = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
        self.patch(sys, "stdout", written)
        observer = self.observer(Log())
        self.patch(sys, "stdout", io.StringIO())
        observer(event(log_format="räume"))
        self.assertTrue(written.buffer.getvalue().endswith(b"r\\xe4ume\n"))

    def test_format_setting_selects_output(self):
        path = self.path()
        log = Log(file=str(path), format="json")
        self.observer(log)(event(log_format="a"))
        self.assertEqual(json.loads(path.read_text())["message"], "a")

    def test_renamed_file_is_reopened(self):
        """logrotate renames the file, and may send no signal."""
        path = self.path()
        observer = self.observer(Log(file=str(path)))
        observer(event(log_format="old"))
        path.rename(f"{path}.1")
        observer(event(log_format="new"))
        self.assertIn("old", Path(f"{path}.1").read_text())
        self.assertTrue(path.read_text().endswith(": new\n"))

    def test_reopened_file_keeps_its_mode(self):
        path = self.path()
        observer = self.observer(Log(file=str(path)))
        path.chmod(0o644)
        self.addCleanup(os.umask, os.umask(0o077))  # as twistd does when it becomes a daemon
        path.rename(f"{path}.1")
        observer(event(log_format="new"))
        self.assertEqual(path.stat().st_mode & 0o777, 0o644)

    def test_file_that_logrotate_created_keeps_its_own_mode(self):
        path = self.path()
        observer = self.observer(Log(file=str(path)))
        path.chmod(0o644)
        path.rename(f"{path}.1")
        path.touch(0o600)
        observer(event(log_format="new"))
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)

    def test_file_that_cannot_be_opened(self):
        path = self.path() / "there" / "log"
        error = self.assertRaises(
            ConfigError, logs.create_log_observer, Log(file=str(path)), logs.LogLevelFilter(Log())
        )
        self.assertEqual(str(error), f"log.file: {path}: No such file or directory")

    def test_full_disk_is_reported_once(self):
        """It is reported again if a write has succeeded in between."""
        require("dev-full")
        stderr = io.StringIO()
        path = self.path()
        path.symlink_to("/dev/full")
        writer = logs.LogWriter(logs.text_line, logs.LogLevelFilter(Log()), logs.LogFile(str(path)), stderr)
        self.addCleanup(writer.close)

        writer(event(log_format="a"))
        writer(event(log_format="b"))
        self.assertEqual(writer.lost, 2)
        self.assertEqual(stderr.getvalue(), "relay: the log cannot be written: [Errno 28] No space left on device\n")

        path.unlink()
        writer(event(log_format="c"))
        path.unlink()
        path.symlink_to("/dev/full")
        writer(event(log_format="d"))
        self.assertEqual((writer.lost, stderr.getvalue().count("\n")), (3, 2))

    def test_closed_output_only_loses_lines(self):
        stream = io.StringIO()
        writer = _writer(stream)
        stream.close()
        writer(event(log_format="a"))
        self.assertEqual(writer.lost, 1)


def _writer(stream: io.StringIO, form: str = "text") -> logs.LogWriter:
    levels = logs.LogLevelFilter(Log(level="debug"))
    return logs.LogWriter(logs.FORMATS[form], levels, logs._Stream(stream), io.StringIO())


class JournalTests(SynchronousTestCase):
    def written(self, log, is_journal=True, **values):
        """Log an event, and return the lines on standard output."""
        path = Path(self.mktemp())
        with path.open("w") as output, redirect_stdout(output):
            status = (path if is_journal else path.parent).stat()
            with mock.patch.dict(os.environ, JOURNAL_STREAM=f"{status.st_dev}:{status.st_ino}"):
                writer = logs.create_log_observer(log, logs.LogLevelFilter(log))
            writer(event(**values))
            writer.close()
        return path.read_text().splitlines()

    def test_entry_has_its_priority(self):
        lines = self.written(Log(), log_level=LogLevel.warn, log_format="a\n<0>b")
        self.assertEqual(lines, [f"<4>{MOMENT} warn  relay.core.sessions: a\\n<0>b"])

    def test_traceback_has_the_priority_of_its_entry(self):
        lines = self.written(Log(), log_level=LogLevel.error, log_failure=Failure(KeyError()))
        self.assertGreater(len(lines), 1)
        self.assertEqual({line[:3] for line in lines}, {"<3>"})

    def test_redirected_output_gets_no_priority(self):
        self.assertTrue(self.written(Log(), is_journal=False)[0].startswith(MOMENT))

    def test_log_file_gets_no_priority(self):
        file = Path(self.mktemp())
        self.written(Log(file=str(file)))
        self.assertTrue(file.read_text().startswith(MOMENT))
