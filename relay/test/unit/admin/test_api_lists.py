"""Tests for searching, sorting and paginating users, sessions, channels and procedures through the HTTP API."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from time import thread_time
from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from relay.admin.handlers.procedures import ProcedureOperations
from relay.admin.handlers.sessions import SessionOperations
from relay.admin.handlers.users import UserOperations
from relay.admin.pagination import SCAN_BATCH_SIZE, select_page
from relay.config.api import Api as ApiConfig
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase
from relay.wire import kinds

MANY = 100_000
STEP_S_MAX = 0.005
"""In CPU time, so that other processes have no effect. A step takes about a third of this."""


class MeasuringClock(Clock):
    """A clock that records the CPU time of each call."""

    def __init__(self) -> None:
        super().__init__()
        self.durations: list[float] = []

    def callLater(self, delay: float, callable: Any, *args: object, **kw: object) -> Any:

        def measured() -> None:
            started_at = thread_time()
            callable(*args, **kw)
            self.durations.append(thread_time() - started_at)

        return super().callLater(delay, measured)


class ListTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        core = self.core
        folder = Path(tempfile.mkdtemp(prefix="relay"))
        self.addCleanup(shutil.rmtree, folder)
        SessionOperations(self.dispatcher, core.hub, core.sessions)
        UserOperations(self.dispatcher, core.hub, core.router, core.sessions.memberships)
        ProcedureOperations(self.dispatcher, core.hub, {"orders.status": "shop", "stock.count": "shop"})
        self.use(ApiConfig(this_machine="read"))

    def test_users_are_sorted_and_searched(self):
        for user in ("Ann", "bob", "ann.2", "bob", "eve"):
            self.core.connect(user)
        names = [row["user"] for row in self.json("user.list", method="GET")["users"]]
        self.assertEqual(names, ["Ann", "ann.2", "bob", "eve"])

        result = self.json("user.list?search=ANN&limit=1", method="GET")
        self.assertEqual(([row["user"] for row in result["users"]], result["next"]), (["Ann"], "Ann"))

        result = self.json("user.list?order=sessions&limit=1", method="GET")
        self.assertEqual((result["users"][0]["user"], result["users"][0]["connected"]), ("bob", 2))
        result = self.json("user.list", msgspec.json.encode({"order": "sessions", "after": result["next"]}))
        self.assertEqual([row["user"] for row in result["users"]], ["Ann", "ann.2", "eve"])

    def test_user_details_online_and_offline(self):
        self.core.connect("ann")
        self.core.sessions.memberships.join("default", "ann", "news", "editor")
        result = self.json("user.show?user=ann", method="GET")
        self.assertEqual((result["online"], result["sessions"]), (True, 1))
        self.assertEqual(result["memberships"], [{"channel": "news", "role": "editor"}])
        self.assertEqual(self.json("user.show?user=nobody", method="GET")["online"], False)

    def test_sessions_are_searched_and_shown(self):
        guest = self.core.connect("ann", device="Phone")
        self.core.connect("bob")
        guest.send(kinds.SUBSCRIBE, "news")
        guest.send(kinds.REGISTER, "price.of")

        for query, users in (
            ("search=pHo", ["ann"]),
            ("state=away", []),
            ("transport=memory", ["bob", "ann"]),
            ("state=slow", []),
        ):
            result = self.json(f"session.list?{query}", method="GET")["sessions"]
            self.assertEqual([row["user"] for row in result], users, query)

        (session,) = self.json("session.list?search=ann", method="GET")["sessions"]
        result = self.json(f"session.show?session={session['session']}", method="GET")
        self.assertEqual((result["channels"], result["procedures"], result["received"]), (["news"], ["price.of"], 2))
        self.assertEqual(result["session"]["device"], "Phone")
        self.assertIn("ended", self.problem(404, "session.show?session=s-99", method="GET")["detail"])

    def test_slowest_sessions_are_listed_first(self):
        guests = [self.core.connect(f"u{number}") for number in range(5)]
        for number, size in ((2, 50), (4, 7)):
            self.patch(guests[number].peer, "queued_bytes", lambda size=size: size)
        result = self.json("session.list?order=waiting&limit=2", method="GET")["sessions"]
        self.assertEqual([(row["user"], row["queued_bytes"]) for row in result], [("u2", 50), ("u4", 7)])

    def test_channels_are_sorted_and_searched(self):
        guests = [self.core.connect(f"u{number}") for number in range(3)]
        for number, guest in enumerate(guests):
            for name in ("a.One", "b.two", "c.one")[number:]:
                guest.send(kinds.SUBSCRIBE, name)
        result = self.json("channel.list?order=members", method="GET")["channels"]
        shown = [(row["channel"], row["members"]) for row in result]
        self.assertEqual(shown, [("c.one", 3), ("b.two", 2), ("a.One", 1)])
        result = self.json("channel.list?search=one", method="GET")["channels"]
        self.assertEqual([row["channel"] for row in result], ["a.One", "c.one"])

    def test_procedures_show_providers_and_pending_calls(self):
        guest = self.core.connect("ann")
        other = self.core.connect("bob")
        for name in ("price.b", "price.a", "other"):
            guest.send(kinds.REGISTER, name, {"policy": "round_robin"})
        other.send(kinds.REGISTER, "price.a", {"policy": "round_robin"})
        other.send(kinds.PULL, "price.b")

        result = self.json("procedure.list", msgspec.json.encode({"pattern": "price.*", "limit": 1}))
        (first,) = result["procedures"]
        self.assertEqual((first["procedure"], first["provided"], first["policy"]), ("price.a", 2, "round_robin"))

        result = self.json(f"procedure.list?pattern=price.*&after={result['next']}", method="GET")
        self.assertEqual([(row["procedure"], row["pending"]) for row in result["procedures"]], [("price.b", 1)])
        self.assertEqual(result["next"], "")
        self.assertEqual(self.json("procedure.list?order=pending&limit=1", method="GET")["procedures"][0]["pending"], 1)

        result = self.json("procedure.show?procedure=price.b", method="GET")
        self.assertEqual([(row["user"], row["pending"]) for row in result["providers"]], [("ann", 1)])
        self.assertEqual([row["user"] for row in result["calls"]], ["bob"])
        self.assertEqual(self.json("procedure.show?procedure=nobody", method="GET")["providers"], [])

    def test_procedures_of_plugins_are_not_listed_by_default(self):
        self.assertEqual(self.json("procedure.list", method="GET")["procedures"], [])

    def test_procedures_of_plugins_are_paged_with_those_of_clients(self):
        self.core.connect("ann").send(kinds.REGISTER, "price.a")
        first = self.json("procedure.list?plugins=true&limit=2", method="GET")
        second = self.json(f"procedure.list?plugins=true&after={first['next']}", method="GET")
        rows = [(row["procedure"], row["plugin"]) for row in first["procedures"] + second["procedures"]]
        self.assertEqual(rows, [("orders.status", "shop"), ("price.a", ""), ("stock.count", "shop")])

    def test_procedures_of_plugins_are_filtered(self):
        result = self.json("procedure.list?plugins=true&pattern=stock.*&order=pending", method="GET")
        self.assertEqual([row["procedure"] for row in result["procedures"]], ["stock.count"])

    def test_large_lists_are_scanned_in_short_steps(self):
        names = {f"room.{number * 7919 % MANY}": number for number in range(MANY)}
        clock = MeasuringClock()
        for rank in (None, names.__getitem__):
            rounds = []
            for _ in range(3):
                clock.durations.clear()
                result: Deferred[tuple[list[str], str]] = Deferred.fromCoroutine(
                    select_page(clock, names, lambda name: "9" in name, "", 1000, rank)
                )
                clock.advance(0)
                self.assertEqual(len(self.successResultOf(result)[0]), 1000)
                self.assertEqual(len(clock.durations), MANY // SCAN_BATCH_SIZE - 1)
                rounds.append(list(clock.durations))
            # Use each step's best time, because a garbage collection can hit any one run.
            self.assertLess(max(min(step) for step in zip(*rounds, strict=True)), STEP_S_MAX)


class ListTestsOverResource(OverResource, ListTests):
    pass
