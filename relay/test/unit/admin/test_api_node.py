"""Tests for the HTTP API's node operations: status, statistics, rejections, logs and configuration."""

from __future__ import annotations

from typing import NoReturn

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.admin.handlers.node import NodeOperations
from relay.admin.monitoring.log_buffer import LogBuffer
from relay.admin.monitoring.rejection_log import RejectionLog, suggest_fix
from relay.admin.monitoring.timeseries import MINUTES, SECONDS, Sample, TimeSeries
from relay.config import Listener
from relay.config.api import Api as ApiConfig
from relay.config.auth import Permit
from relay.errors import Unauthenticated
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds

WEB = Listener(name="web", address="tcp:80", protocols=("http",))


def refuse() -> NoReturn:
    raise Unauthenticated("no such user")


class NodeTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        gate = self.core.gate
        hub = self.core.hub
        self.refusals = RejectionLog(hub.unix_time, 3)
        hub.on_refused = self.refusals.request
        gate.on_closed = self.refusals.connection
        self.lines = LogBuffer(5, lambda event: True)
        self.node = NodeOperations(
            self.dispatcher, gate, "n1", lambda: {"web": (WEB, 3)}, lambda: False, self.refusals, self.lines
        )
        self.use(ApiConfig(this_machine="read"))

    def test_show_reports_totals(self):
        guest = self.core.connect("ann")
        guest.send(kinds.SUBSCRIBE, "a")
        guest.send(kinds.REGISTER, "p")
        response = self.json("node.show", method="GET")
        names = ("node", "sessions", "users", "channels", "procedures")
        self.assertEqual([response[name] for name in names], ["n1", 1, 1, 1, 1])
        (listener,) = response["listeners"]
        self.assertEqual((listener["name"], listener["protocols"], listener["connections"]), ("web", ["http"], 3))
        self.assertGreater(response["resident_bytes"], 1_000_000)

    def test_statistics_are_reported_per_second(self):
        guest = self.core.connect("ann")
        self.node.time_series.record()
        for count in (3, 0, 1):
            for _ in range(count):
                guest.send(kinds.PUBLISH, "a", b"x")
            self.node.time_series.record()
        response = self.json("node.figures", method="GET")
        self.assertEqual((response["received"], response["sessions"], response["step_s"]), ([3, 0, 1], [1, 1, 1], 1))
        response = self.json("node.figures?span=day", method="GET")
        self.assertEqual((response["received"], response["step_s"]), ([], 60))

    def test_messages_and_bytes_are_reported(self):
        """Control frames are not messages."""
        guest = self.core.connect("ann")
        self.node.time_series.record()
        guest.send(kinds.SUBSCRIBE, "a")
        for _ in range(2):
            guest.send(kinds.PUBLISH, "a", b"12345")
        self.node.time_series.record()

        response = self.json("node.figures", method="GET")
        rows = ("received", "messages_in", "messages_out", "bytes_in")
        self.assertEqual([response[column] for column in rows], [[3], [2], [2], [10]])

    def test_remedy_for_a_channel_in_deny_names_it(self):
        deny = {"publish": ["a"], "subscribe": ["a"]}
        self.core.permit = msgspec.convert({"publish": ["**"], "subscribe": ["**"], "deny": deny}, Permit)
        guest = self.core.connect("ann")
        for kind in (kinds.PUBLISH, kinds.SUBSCRIBE):
            guest.send(kind, "a")
        self.assertEqual(["Narrow `deny`" in row.cure for row in self.refusals], [True, True])

    def test_refusals_are_grouped_and_bounded(self):
        self.core.permit = Permit(publish=("a",))
        guest = self.core.connect("ann")
        for name in ("b", "b", "c", "c", "d", "b"):
            guest.send(kinds.PUBLISH, name)

        rejections = self.json("node.refusals", method="GET")["refusals"]
        self.assertEqual([(row["name"], row["count"]) for row in rejections], [("b", 3), ("d", 1), ("c", 2)])
        self.assertEqual(
            (rejections[0]["user"], rejections[0]["error"], rejections[0]["kind"]), ("ann", "denied", "publish")
        )
        self.assertIn("permissions", rejections[0]["cure"])

        self.core.identify = lambda hello, peer: refuse()
        FakeClient(self.core, "192.0.2.9").send(kinds.HELLO, "", {}, seq=0)
        rejections = self.json("node.refusals?what=connection&search=192.0.2", method="GET")["refusals"]
        self.assertEqual([(row["text"], row["address"]) for row in rejections], [("no such user", "192.0.2.9")])

        self.use(ApiConfig(keys=(key("t", role="read", realm="tenant"),)))
        self.assertEqual(self.json("node.refusals", method="GET", Authorization="Bearer t")["refusals"], [])

    def test_suggested_fix_names_the_limit(self):
        self.assertIn(
            "`limits.channels_max`", suggest_fix("request", "limit", "at most 5 channels (limits.channels_max)")
        )

    def test_log_is_filtered_and_paged(self):
        log = Logger("relay.x", observer=self.lines)
        for number in range(7):
            log.info("line {number}", number=number)
        log.failure("broken", Failure(ValueError("why")))

        response = self.json("node.log", method="GET")
        texts = [row["text"][:6] for row in response["lines"]]
        self.assertEqual(texts, ["line 3", "line 4", "line 5", "line 6", "broken"])
        self.assertIn("ValueError: why", response["lines"][-1]["text"])
        self.assertEqual(self.json(f"node.log?after={response['next']}", method="GET")["lines"], [])
        (line,) = self.json("node.log?search=LINE%206&level=info", method="GET")["lines"]
        self.assertEqual((line["logger"], line["level"]), ("relay.x", "info"))
        self.assertEqual(len(self.json("node.log?level=error", method="GET")["lines"]), 1)

        self.use(ApiConfig(keys=(key("t", role="read", realm="tenant"),)))
        self.problem(403, "node.log", method="GET", Authorization="Bearer t")

    def test_statistics_history_is_bounded(self):
        """Ten minutes are kept by the second, and a day by the minute."""
        now = [0.0]
        zero = Sample._make([0] * len(Sample._fields))
        figures = TimeSeries(lambda: zero._replace(received=now[0], sessions=now[0] % 100))
        for _ in range((MINUTES + 2) * 60 + 1):
            figures.record()
            now[0] += 2
        self.assertEqual((len(figures.seconds), len(figures.minutes)), (SECONDS, MINUTES))
        self.assertEqual((figures.minutes[-1].received, figures.minutes[-1].sessions), (2, 98))


class NodeTestsOverResource(OverResource, NodeTests):
    pass
