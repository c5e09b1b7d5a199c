"""Tests that replaying join and leave events reproduces a channel's member list."""

from __future__ import annotations

from typing import Any

import attrs
import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.presence import WATCHED, config, list_members
from relay.wire import kinds
from relay.wire.handshake import Member, read
from relay.wire.message import Message


class Subscribed(msgspec.Struct):
    presence: list[Member]


@attrs.define
class Watcher:
    """A watcher that maintains its own member lists from the events that it receives."""

    guest: FakeClient
    member_lists: dict[str, dict[str, Member]]
    occupied: set[str] = attrs.field(factory=set)

    @classmethod
    def by_name(cls, guest: FakeClient, name: str) -> Watcher:
        """Subscribe to one channel, starting from the member list in the reply."""
        seq = guest.send(kinds.SUBSCRIBE, name, WATCHED)
        reply = msgspec.json.decode(guest.reply_to(seq).body, type=Subscribed)
        guest.receive()
        return cls(guest, {name: {member.key: member for member in reply.presence}})

    def apply_events(self) -> None:
        for message in self.guest.receive(kinds.JOINED, kinds.LEFT, kinds.OCCUPIED, kinds.VACATED):
            self._apply_event(message)

    def matches_server(self, name: str) -> bool:
        members = {id_: (member.user, member.device) for id_, member in list_members(self.guest, name).items()}
        self.guest.receive()
        return members == {id_: (member.user, member.device) for id_, member in self.member_lists[name].items()}

    def _apply_event(self, message: Message) -> None:
        name = message.name
        if message.kind == kinds.OCCUPIED:
            assert name not in self.occupied
            self.occupied.add(name)
            return
        if message.kind == kinds.VACATED:
            assert not self.member_lists[name], "everybody has left before"
            self.occupied.remove(name)
            return
        member = read(message, Member)
        members = self.member_lists[name]
        if message.kind == kinds.JOINED:
            assert member.key not in members, "nobody joins twice"
            members[member.key] = member
        else:
            del members[member.key]  # nobody leaves who was not there


CHANNELS = ("room.1", "room.2")
IDENTITIES = (("ann", ""), ("ann", ""), ("ann", "d"))
"""The user and device of each client. The first two can replace each other."""
GUEST = st.integers(0, len(IDENTITIES) - 1)
CHANNEL = st.sampled_from(("room.1", "room.1", "room.1", "room.2"))
STEP = st.one_of(
    st.tuples(st.sampled_from(["join", "part", "join", "part", "join"]), GUEST, CHANNEL),
    st.tuples(st.sampled_from(["join", "part"]), GUEST, CHANNEL),
    st.tuples(st.sampled_from(["vanish", "vanish", "goodbye"]), GUEST, st.none()),
    st.tuples(st.just("bind"), GUEST, st.sampled_from(["ann", "bob", ""])),
    st.tuples(st.sampled_from(["wait", "watch", "wait", "watch", "wait"]), st.just(0), CHANNEL),
)
STEPS = st.lists(STEP, min_size=30, max_size=60)


class ModelTests(SynchronousTestCase):
    @given(STEPS, st.sampled_from([2.0, 2.0, 0.0]))
    @settings(max_examples=150)
    def test_events_reproduce_member_list(self, steps, grace_s):
        core = Core(config(grace_s), EVERYTHING)
        watching = Watcher(core.connect("watcher"), {name: {} for name in CHANNELS})
        watching.guest.send(kinds.SUBSCRIBE, "room.*", WATCHED)
        watching.guest.receive()
        guests: dict[int, FakeClient] = {}
        named: dict[str, Watcher] = {}

        for action, number, value in steps:
            if action == "watch":
                # Also as a user who was a member a moment ago, and may be in the list still.
                if value not in named:
                    named[value] = Watcher.by_name(core.connect("ann"), value)
            else:
                self.step(core, guests, action, number, value)

            watching.apply_events()
            for name in CHANNELS:
                self.assertTrue(watching.matches_server(name))
                self.assertEqual(name in watching.occupied, bool(watching.member_lists[name]))
            for name, watcher in named.items():
                watcher.apply_events()
                self.assertTrue(watcher.matches_server(name))

        core.pass_time(3)
        watching.apply_events()
        for name in CHANNELS:
            subscribed = {session.id for session in core.hub.sessions.values() if name in session.subscriptions}
            self.assertEqual({member.session for member in list_members(watching.guest, name).values()}, subscribed)
        self.assertEqual(len(core.router.presence.absences), 0)

    def step(self, core: Core, guests: dict[int, FakeClient], action: str, number: int, value: Any) -> None:
        if action == "wait":
            core.pass_time(0.5 if value == "room.1" else 2.5)
            return

        guest = guests.get(number)
        if guest is None:
            user, device = IDENTITIES[number]
            guest = guests[number] = core.connect(user, device=device)

        if action in ("join", "part"):
            guest.send(kinds.SUBSCRIBE if action == "join" else kinds.UNSUBSCRIBE, value)
        elif action == "bind":
            if not guest.connection.session.device:
                core.sessions.bind(guest.connection.session, value)
        else:
            del guests[number]
            if action == "vanish":
                guest.disconnect()
            else:
                guest.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL})
