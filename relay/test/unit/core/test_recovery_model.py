"""Tests that a reconnecting client receives every publication once and in order, or is notified of the gap.

The real client runs against the real core (``relay.test.support.fixtures.in_memory_client``) with random losses of
connections, sessions and frames. Its events are compared with action was published.
"""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fakes_history import FakeHistory
from relay.test.support.fixtures.history import core_with_history
from relay.test.support.fixtures.in_memory_client import InMemoryClient
from relay.wire import kinds
from relay.wire.binary import decode_frame

CHECK_S = 5.0
NAMES = ("mem.1", "mem.2", "disk.1")

STEPS = st.one_of(
    st.tuples(st.just("publish"), st.sampled_from(NAMES), st.integers(1, 7)),
    st.tuples(st.just("own"), st.sampled_from(NAMES), st.integers(0, 2)),
    st.tuples(st.just("store"), st.just(""), st.integers(1, 3)),
    st.tuples(st.just("cut"), st.just(""), st.integers(0, 1)),
    st.tuples(st.just("wait"), st.just(""), st.integers(1, 4)),
    st.tuples(st.just("left out"), st.just(""), st.integers(1, 3)),
    st.tuples(st.just("swallowed"), st.just(""), st.integers(1, 3)),
    st.tuples(st.just("trim"), st.sampled_from(NAMES), st.integers(0, 4)),
    st.tuples(st.just("lose"), st.sampled_from(NAMES), st.just(0)),
)


Step = tuple[str, str, int]


class World:
    """A server and a client, with a record of what was published and lost."""

    def __init__(self, subscriptions: tuple[str, ...], page: int) -> None:
        self.core = core_with_history(page_messages_max=page, live_bytes_max=600, recovery_messages_max=1000)
        self.joined = InMemoryClient(self.core, position_check_s=CHECK_S)
        self.subscriptions = subscriptions
        for name in subscriptions:
            self.joined.subscribe(name)
        self.core.store()
        self.joined.pump()
        self.losses: dict[str, int] = dict.fromkeys(NAMES, 0)
        self.own: set[bytes] = set()
        self.number = 0
        self.steps: list[Step] = []

    def step(self, action: str, name: str, count: int) -> None:
        core = self.core
        joined = self.joined
        self.steps.append((action, name, count))
        if action == "publish":
            guest = core.connect("publisher")
            for _ in range(count):
                self.number += 1
                guest.send(kinds.PUBLISH, name, b"%d" % self.number, seq=0)
            core.histories.submit()
            guest.disconnect()
        elif action == "own":
            self.number += 1
            body = b"%d" % self.number
            if count:
                self.own.add(body)
            joined.publish(name, body, kinds.NO_ECHO if count else 0, ack=count == 2)
            core.histories.submit()
        elif action == "store":
            core.store(count)
        elif action == "cut":
            joined.cut(bool(count))
        elif action == "wait":
            joined.pass_time(count)
        elif action in ("left out", "swallowed"):
            joined.lose_events, joined.reports_skips = count, action == "left out"
        else:
            store = core.durable if name.startswith("disk") else core.memory
            if action == "trim":
                self.losses[name] += 1
                store.trim("default", name, count)
            else:
                self._lose_store(store)
        joined.pump()

    def _lose_store(self, store: FakeHistory) -> None:
        """Lose a store's content and all sessions, as a restart of the node would."""
        self.joined.cut(True)
        for session in list(self.core.hub.sessions.values()):
            self.core.sessions.end(session, "restart")
        for name in NAMES:
            if name.startswith("disk") == (store is self.core.durable):
                self.losses[name] += 1
                store.lose("default", name)
        number = sum(self.losses.values())
        self.core.histories._empty_epochs = {"memory": f"-memory {number}", "durable": f"-disk {number}"}
        for name in NAMES:
            self.losses[name] += 1

    def settle(self) -> None:
        """Run until nothing is in flight and the position checks have completed."""
        self.joined.lose_events = 0
        for seconds in (*[1.0] * 6, *[0.05] * 30, CHECK_S * 2, *[0.05] * 60, *[1.0] * 6, *[0.05] * 30):
            self.core.store()
            self.joined.pass_time(seconds)

    def check(self, test: SynchronousTestCase) -> None:
        """Assert that every publication arrived once and in order, except for gaps that were reported."""
        for name in NAMES:
            seen = self.joined.seen.get(name, [])
            history = "\n".join([f"{name}: {seen}", *map(str, self.steps)])
            published = self._published(name)
            literal = name in self.subscriptions
            position = None
            if literal:
                first_epoch = published[0][1] if published else ""
                position = (0, first_epoch)

            is_gap_reported = False
            for entry in seen:
                if isinstance(entry, bool):
                    test.assertTrue(entry or self.losses[name], f"recovered: false without a cause\n{history}")
                    is_gap_reported = is_gap_reported or not entry
                    continue
                offset, epoch, body = entry
                test.assertIn((offset, epoch, body), published, history)
                test.assertNotIn(body, self.own, history)
                if position is not None and epoch == position[1]:
                    test.assertGreater(offset, position[0], f"twice, or out of order\n{history}")
                if position is not None and not is_gap_reported:
                    test.assertEqual(self._between(published, position, (offset, epoch)), [], f"missing\n{history}")
                position = (offset, epoch)
                is_gap_reported = False

            if position is not None and not is_gap_reported:
                test.assertEqual(
                    self._between(published, position, (1 << 60, "")), [], f"missing at the end\n{history}"
                )

    def _published(self, name: str) -> list[tuple[int, str, bytes]]:
        store = self.core.durable if name.startswith("disk") else self.core.memory
        return [
            (append.offset, append.epoch, decode_frame(append.frame).body)
            for append in store.appended
            if append.channel == name
        ]

    def _between(
        self, published: list[tuple[int, str, bytes]], after: tuple[int, str], before: tuple[int, str]
    ) -> list[tuple[int, str, bytes]]:
        """Return the publications that should have been delivered between two positions."""
        places = [(offset, epoch) for offset, epoch, _ in published]
        first = places.index(after) + 1 if after in places else 0
        last = places.index(before) if before in places else len(places)
        return [event for event in published[first:last] if event[2] not in self.own]


class Recovering(SynchronousTestCase):
    @settings(max_examples=100, deadline=None)
    @given(
        st.sampled_from([NAMES, ("**",), ("mem.*", "disk.1"), ("mem.1", "**")]),
        st.sampled_from([1, 3, 100]),
        st.lists(STEPS, max_size=30),
    )
    def test_exactly_what_was_missed(self, subscriptions: tuple[str, ...], page: int, steps: list[Step]) -> None:
        world = World(subscriptions, page)
        for step in steps:
            world.step(*step)
        world.settle()
        world.check(self)

    def test_own_publication_is_not_a_gap(self) -> None:
        """The reply to a no-echo publication carries its offset, so no history request is needed."""
        world = World(("mem.1",), 10)
        for action, count in (("publish", 1), ("own", 2), ("publish", 1)):
            world.step(action, "mem.1", count)
            world.joined.pass_time(0.1)
        self.assertEqual([event[0] for event in world.joined.seen["mem.1"] if isinstance(event, tuple)], [1, 3])
        self.assertEqual(world.core.hub.metrics.frames_in[kinds.HISTORY], 0)

    def test_the_check_can_fail(self) -> None:
        """The model detects a client that ignores offsets."""
        world = World(("mem.1",), 10)
        world.joined.client._frame_handlers[kinds.EVENT] = lambda message, now: world.joined.client.positions._deliver(
            message
        )
        for step in (("publish", "mem.1", 2), ("swallowed", "", 1), ("publish", "mem.1", 2)):
            world.step(*step)
        world.settle()
        with self.assertRaisesRegex(self.failureException, "missing"):
            world.check(self)
