"""Tests for the queue of exported log records, and for their encodings."""

from __future__ import annotations

import json
import os
import socket
from types import SimpleNamespace

from google.protobuf.json_format import ParseDict
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.logs import otlp
from relay.bridges.logs.exporter import BATCH_MAX, CLOSE_S, BatchRejected, LogExporter, LogRecord
from relay.bridges.logs.syslog import RECORD_BYTES_MAX, SyslogSink
from relay.config import Config, Log
from relay.config.log_export import OtlpHeader, OtlpLogs, Syslog
from relay.errors import Unavailable
from relay.node.checks.config import problems
from relay.node.process.logs import SYSLOG_FORMATS, json_entry


def record(text, **more):
    event = {"log_time": 1.5, "log_level": LogLevel.warn, "log_namespace": "relay.core", "log_format": text}
    return LogRecord(1.5, json_entry(event | more))


class Sink:
    """Accepts one record and then raises ``error``, if that is set. Hangs if ``stuck`` is set."""

    def __init__(self):
        self.batches = []
        self.error = None
        self.stuck = False
        self.closed = False

    async def send(self, batch):
        if self.stuck:
            await Deferred()
        count = 1 if self.error else len(batch)
        self.batches.append(batch[:count])
        del batch[:count]
        if self.error:
            raise self.error

    async def close(self):
        self.closed = True


class ExporterTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.sink = Sink()
        self.exporter = LogExporter("syslog", self.sink, 300, self.clock)

    def add(self, count):
        for number in range(count):
            self.exporter.add(number)
        self.exporter.flush()

    def test_queue_is_bounded_and_sent_in_batches(self):
        self.add(310)
        self.assertEqual(self.sink.batches, [list(range(BATCH_MAX)), list(range(BATCH_MAX, 300))])
        self.assertEqual((self.exporter.sent, self.exporter.lost), (300, 10))

    def test_outage_is_logged_once_and_loses_nothing(self):
        self.sink.error = Unavailable("down")
        with capturedLogs() as events:
            self.add(4)
            self.exporter.flush()
            self.assertEqual(self.sink.batches, [[0]], "the retry must wait")
            self.clock.advance(1)
            self.exporter.flush()
            self.sink.error = None
            self.clock.advance(2)
            self.exporter.flush()
        self.assertEqual((self.sink.batches, self.exporter.sent), ([[0], [1], [2, 3]], 4))
        expected = ["log.syslog: the log cannot be sent: down", "log.syslog: the log is being sent again"]
        self.assertEqual([formatEvent(event) for event in events], expected)

    def test_rejected_batch_is_not_retried(self):
        self.sink.error = BatchRejected("status 400")
        self.add(3)
        self.clock.advance(1)
        self.exporter.flush()
        self.assertEqual((self.sink.batches, self.exporter.lost), ([[0]], 2))

    def test_close_sends_the_rest(self):
        self.exporter.add(0)
        self.successResultOf(Deferred.fromCoroutine(self.exporter.close()))
        self.assertEqual((self.sink.batches, self.sink.closed), ([[0]], True))

    def test_close_gives_up_on_a_stuck_destination(self):
        self.sink.stuck = True
        self.add(1)
        closing = Deferred.fromCoroutine(self.exporter.close())
        self.assertNoResult(closing)
        self.clock.advance(CLOSE_S)
        self.successResultOf(closing)
        self.assertTrue(self.sink.closed)


class OtlpSizeTests(SynchronousTestCase):
    def test_large_records_cost_no_other_record(self):
        accepted = []

        async def accept_up_to_a_mebibyte(client, method, url, headers, body):
            if len(body) > 1 << 20:
                return SimpleNamespace(status=413, body=b"")
            accepted.extend(json.loads(body)["resourceLogs"][0]["scopeLogs"][0]["logRecords"])
            return SimpleNamespace(status=200, body=b"")

        self.patch(otlp.RegistryHttpClient, "send", accept_up_to_a_mebibyte)
        clock = MemoryReactorClock()
        exporter = LogExporter("otlp", otlp.OtlpSink(OtlpLogs(url="http://127.0.0.1:1/"), clock), 100, clock)
        large = record("large")
        large.entry["message"] = "x" * 2_000_000
        for each in (record("first"), *[large] * 20, record("last")):
            exporter.add(each)
        exporter.flush()
        sizes = [len(each["body"]["stringValue"]) for each in accepted]
        self.assertEqual(sizes, [5, *[otlp.TEXT_CHARACTERS_MAX] * 20, 4])
        self.assertEqual((exporter.sent, exporter.lost), (22, 0))


class EncodingTests(SynchronousTestCase):
    def syslog(self, address, text, form="text"):
        section = Syslog(address=address, facility="local3", service="my game")
        return SyslogSink(section, SYSLOG_FORMATS[form], None).encode(record(text))

    def test_syslog_format_depends_on_the_transport(self):
        pid = os.getpid()
        message = r"relay.core: café\nforged"
        line = f"<156>1 1970-01-01T00:00:01.500Z {socket.gethostname()} my_game {pid} - - {message}".encode()
        self.assertEqual(self.syslog("udp://host:514", "café\nforged"), line)
        self.assertEqual(self.syslog("tcp://host:514", "café\nforged"), b"%d %s" % (len(line), line))
        self.assertEqual(self.syslog("unix:/log", "café\nforged").decode(), f"<156>my_game[{pid}]: {message}")

    def test_syslog_message_can_be_json(self):
        self.assertEqual(json.loads(self.syslog("unix:/log", "hi", "json").split(b" ", 1)[1])["message"], "hi")

    def test_long_syslog_record_is_cut_between_characters(self):
        for prefix in ("", "x"):
            data = self.syslog("udp://host:514", prefix + "é" * RECORD_BYTES_MAX)
            self.assertLessEqual(len(data), RECORD_BYTES_MAX)
            self.assertEqual(data.decode()[-1], "é")

    def test_otlp_request_matches_the_official_schema(self):
        event = record("{n} left", n=3, up=True, share=0.5, odd=float("nan"), log_failure=Failure(KeyError("gone")))
        event.entry.update(trace_id="ab" * 16, span_id="cd" * 8)
        request = json.loads(otlp.encode({"service.name": "relay"}, [event]))

        (logs,) = ParseDict(request, ExportLogsServiceRequest()).resource_logs
        self.assertEqual(logs.resource.attributes[0].value.string_value, "relay")
        (exported,) = logs.scope_logs[0].log_records
        self.assertEqual((logs.scope_logs[0].scope.name, exported.body.string_value), ("relay.core", "3 left"))
        self.assertEqual((exported.time_unix_nano, exported.severity_number), (1_500_000_000, 13))
        values = {
            attribute.key: getattr(attribute.value, attribute.value.WhichOneof("value"))
            for attribute in exported.attributes
        }
        self.assertIn("gone", values.pop("exception.stacktrace"))
        self.assertEqual(values, {"n": 3, "up": True, "share": 0.5, "odd": "nan"})
        # OTLP writes IDs in hexadecimal, unlike protobuf's own JSON mapping.
        self.assertEqual(request["resourceLogs"][0]["scopeLogs"][0]["logRecords"][0]["traceId"], "ab" * 16)

    def test_invalid_settings_are_reported(self):
        collector = OtlpLogs(url="collector:4318", headers=(OtlpHeader(name="Key", value="a\nb"),))
        reported = problems(Config(log=Log(syslog=Syslog(address="udp://host"), otlp=collector)))
        settings = [problem.partition(":")[0] for problem in reported]
        self.assertEqual(settings, ["log.syslog.address", "log.otlp.url", "log.otlp.headers[0].value"])
