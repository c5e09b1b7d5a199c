"""Tests for presence: grace periods, events, counts and users."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay import errors
from relay.config import ChannelRule, Limits
from relay.config.auth import Permit
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.presence.users import BATCH_MAX
from relay.errors import RelayError, Unavailable
from relay.interfaces import IPresence
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.presence import WATCHED, config, list_members, presence_events
from relay.wire import kinds
from relay.wire.handshake import Member, Members, UserPresence, read


@implementer(IPresence)
class FakePresence:
    """Stores last-seen times in a dict. Reads wait for ``complete_reads``."""

    def __init__(self) -> None:
        self.batches: list[list[tuple[str, str, int]]] = []
        self.times: dict[tuple[str, str], int] = {}
        self.error: RelayError | None = None
        self.waiting: list[Callable[[], None]] = []

    def seen(self, batch: Any) -> None:
        self.batches.append(list(batch))
        self.times.update({(realm, user): at for realm, user, at in batch})

    def forget(self, realm, done):
        raise AssertionError("no test here deletes a realm")

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        self.waiting.append(lambda: done(self.error or self.times.get((realm, user), 0)))

    def complete_reads(self) -> None:
        waiting, self.waiting = self.waiting, []
        for complete in waiting:
            complete()


class GraceTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(config())
        self.watcher = self.core.connect("w")
        self.watcher.send(kinds.SUBSCRIBE, "room.*", WATCHED)

    def test_reconnect_within_grace_causes_no_event(self):
        ann = self.core.connect("ann", device="phone")
        ann.send(kinds.SUBSCRIBE, "room.1")
        first = ann.connection.session.id
        self.assertEqual(presence_events(self.watcher), [("occupied", "room.1", ""), ("joined", "room.1", first)])
        (since,) = (listed_member.since for listed_member in list_members(self.watcher, "room.1").values())

        ann.disconnect()
        self.core.pass_time(1)
        self.assertEqual(set(list_members(self.watcher, "room.1")), {first})

        again = self.core.connect("ann", device="phone")
        again.send(kinds.SUBSCRIBE, "room.1")
        self.core.pass_time(5)
        self.assertEqual(presence_events(self.watcher), [])
        ((id_, member),) = list_members(self.watcher, "room.1").items()
        self.assertEqual((id_, member.session, member.since), (first, again.connection.session.id, since))

        again.disconnect()
        self.core.pass_time(2.1)
        self.assertEqual(presence_events(self.watcher), [("left", "room.1", first), ("vacated", "room.1", "")])
        self.assertEqual(list_members(self.watcher, "room.1"), {})

    def test_resubscribe_within_grace_causes_no_event(self):
        ann = self.core.connect("")
        ann.send(kinds.SUBSCRIBE, "room.1")
        id_ = ann.connection.session.id
        presence_events(self.watcher)

        ann.send(kinds.UNSUBSCRIBE, "room.1")
        self.core.pass_time(1.9)
        ann.send(kinds.SUBSCRIBE, "room.1")
        ann.send(kinds.UNSUBSCRIBE, "room.1")
        self.core.pass_time(1.9)
        self.assertEqual(presence_events(self.watcher), [])

        self.core.pass_time(0.3)
        ann.send(kinds.SUBSCRIBE, "room.1")
        channel = "room.1"
        self.assertEqual(
            presence_events(self.watcher),
            [("left", channel, id_), ("vacated", channel, ""), ("occupied", channel, ""), ("joined", channel, id_)],
        )

    def test_others_do_not_take_the_place(self):
        """Another user, another device or a concurrent session is a separate member."""
        ann = self.core.connect("ann", device="phone")
        ann.send(kinds.SUBSCRIBE, "room.1")
        ann.send(kinds.UNSUBSCRIBE, "room.1")
        presence_events(self.watcher)
        for user, device in (("ann", "desk"), ("bob", "phone"), ("", "phone")):
            other = self.core.connect(user, device=device)
            other.send(kinds.SUBSCRIBE, "room.1")
            self.assertEqual(presence_events(self.watcher), [("joined", "room.1", other.connection.session.id)])
        self.assertEqual(len(list_members(self.watcher, "room.1")), 4)

        tablet = [self.core.connect("eve") for _ in range(2)]
        tablet[0].send(kinds.SUBSCRIBE, "room.2")
        tablet[0].send(kinds.UNSUBSCRIBE, "room.2")
        tablet[1].send(kinds.SUBSCRIBE, "room.2")
        self.assertEqual(len(list_members(self.watcher, "room.2")), 2)

    def test_goodbye_kick_and_revocation_skip_grace(self):
        for leave in (
            lambda guest: guest.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL}),
            lambda guest: self.core.sessions.close(guest.connection.session, kinds.KICKED, "out"),
        ):
            ann = self.core.connect("ann")
            ann.send(kinds.SUBSCRIBE, "room.1")
            presence_events(self.watcher)
            leave(ann)
            self.assertEqual([event[0] for event in presence_events(self.watcher)], ["left", "vacated"])

        ann = self.core.connect("ann", device="phone")
        ann.send(kinds.SUBSCRIBE, "room.1")
        presence_events(self.watcher)
        again = self.core.connect("ann", device="phone")
        again.send(kinds.SUBSCRIBE, "room.1")
        self.core.pass_time(5)
        self.assertEqual(presence_events(self.watcher), [])

    def test_resume_window_counts_towards_grace(self):
        ann = self.core.connect("ann", features=["resume"])
        ann.send(kinds.SUBSCRIBE, "room.1")
        presence_events(self.watcher)
        ann.disconnect()
        self.core.pass_time(29)
        self.assertEqual(presence_events(self.watcher), [])
        self.core.pass_time(1.2)
        self.assertEqual([event[0] for event in presence_events(self.watcher)], ["left", "vacated"])

    def test_return_as_other_user_is_leave_and_join(self):
        ann = self.core.connect("ann")
        session = ann.connection.session
        ann.send(kinds.SUBSCRIBE, "room.1")
        self.watcher.receive()
        ann.send(kinds.UNSUBSCRIBE, "room.1")
        self.core.sessions.bind(session, "bob")
        ann.send(kinds.SUBSCRIBE, "room.1")
        events = [
            (message.kind, message.get(kinds.FROM_USER), read(message, Member).user)
            for message in self.watcher.receive()
        ]
        self.assertEqual(events, [(kinds.LEFT, "ann", "ann"), (kinds.JOINED, "bob", "bob")])

    def test_rebinding_member_is_leave_and_join(self):
        ann = self.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "room.1")
        self.watcher.receive()
        self.core.sessions.bind(ann.connection.session, "bob")
        events = [
            (message.kind, message.get(kinds.FROM_USER), read(message, Member).user)
            for message in self.watcher.receive()
        ]
        self.assertEqual(events, [(kinds.LEFT, "ann", "ann"), (kinds.JOINED, "bob", "bob")])
        self.core.sessions.bind(ann.connection.session, "bob")
        self.assertEqual(self.watcher.receive(), [])

    def test_grace_is_skipped_over_absent_limit(self):
        core = Core(config(limits=Limits(absent_members_max=1)))
        watcher = core.connect("w")
        watcher.send(kinds.SUBSCRIBE, "**", WATCHED)
        for user in ("ann", "bob"):
            watcher.send(kinds.SUBSCRIBE, f"$user.{user}")
        guests = [core.connect(user) for user in ("ann", "bob")]
        for guest in guests:
            guest.send(kinds.SUBSCRIBE, "c")
        watcher.receive()

        for guest in guests:
            guest.disconnect()
        left = guests[1].connection.session or ""
        self.assertEqual(
            [event[:2] for event in presence_events(watcher)], [("left", "c"), ("vacated", "$user.bob")], left
        )
        self.assertEqual(len(core.router.presence.absences), 1)

    def test_channel_grace_overrides_node_default(self):
        rules = (
            ChannelRule(pattern="quick.*", presence_grace_s=0.0),
            ChannelRule(pattern="big.*", joined_left=False),
            ChannelRule(pattern="dark.*", presence=False),
        )
        core = Core(config(channels=rules))
        watcher, ann = core.connect("w"), core.connect("ann")
        watcher.send(kinds.SUBSCRIBE, "**", WATCHED)
        for name, events in (
            ("quick.1", ["occupied", "joined", "left", "vacated"]),
            ("big.1", ["occupied"]),
            ("dark.1", []),
            ("c", ["occupied", "joined"]),
        ):
            ann.send(kinds.SUBSCRIBE, name)
            ann.send(kinds.UNSUBSCRIBE, name)
            self.assertEqual([event[0] for event in presence_events(watcher)], events, name)

    def test_count_includes_members_in_grace(self):
        guests = [self.core.connect(f"u{number}") for number in range(3)]
        for guest in guests:
            guest.send(kinds.SUBSCRIBE, "room.1")
        guests[0].disconnect()
        seq = self.watcher.send(kinds.PRESENCE, "room.1", {"count_only": True})
        self.assertEqual(read(self.watcher.reply_to(seq), Members), Members(3))
        seq = self.watcher.send(kinds.PRESENCE, "nobody", {"count_only": True})
        self.assertEqual(read(self.watcher.reply_to(seq), Members), Members(0))

    def test_list_is_truncated_but_count_is_not(self):
        core = Core(config(limits=Limits(presence_list_max=2)))
        guests = [core.connect(f"u{number}") for number in range(4)]
        for guest in guests:
            guest.send(kinds.SUBSCRIBE, "c")
        for guest in guests[1:]:
            guest.disconnect()
        members = read(guests[0].reply_to(guests[0].send(kinds.PRESENCE, "c")), Members)
        self.assertEqual((members.count, len(members.members)), (4, 2))

    def test_list_fits_into_an_answer(self):
        core = Core(config(limits=Limits(frame_bytes_max=4096)))
        guests = [core.connect(f"u{number}") for number in range(8)]
        for guest in guests:
            guest.send(kinds.SUBSCRIBE, "c", {"info": "x" * 1000})
        answer = guests[0].reply_to(guests[0].send(kinds.PRESENCE, "c"))
        self.assertLessEqual(len(answer.body), 4096)
        members = read(answer, Members)
        self.assertEqual((members.count, len(members.members)), (8, 3))


class UserTests(SynchronousTestCase):
    def setUp(self):
        self.store = FakePresence()
        verifyObject(IPresence, self.store)
        self.core = Core(config(), seen=self.store)
        self.ann = self.core.connect("ann")

    def ask(self, user: str) -> int:
        return self.ann.send(kinds.PRESENCE, user=user)

    def presence_in_reply(self, seq: int) -> UserPresence:
        return read(self.ann.reply_to(seq), UserPresence)

    def test_last_seen_follows_users_state(self):
        bob = self.core.connect("bob")
        self.assertEqual(self.presence_in_reply(self.ask("bob")), UserPresence(True, 1))

        self.core.pass_time(1)
        bob.disconnect()
        gone_at = int(self.core.hub.unix_time() * 1000)
        self.assertEqual(self.presence_in_reply(self.ask("bob")), UserPresence(True, 0))

        self.core.pass_time(10)
        seq = self.ask("bob")
        self.assertRaises(StopIteration, self.ann.reply_to, seq)
        self.store.complete_reads()
        self.assertEqual(self.presence_in_reply(seq), UserPresence(False, 0, gone_at))

        seq = self.ask("eve")
        self.store.complete_reads()
        self.assertEqual(self.presence_in_reply(seq), UserPresence(False, 0, 0))

    def test_reply_reflects_a_login_during_the_read(self):
        seq = self.ann.send(kinds.SUBSCRIBE, "$user.bob", {"presence": True})
        self.core.connect("bob")
        self.store.complete_reads()
        self.assertEqual(self.presence_in_reply(seq), UserPresence(True, 1))

    def test_unwritten_last_seen_is_served_from_memory(self):
        core = Core(config(0.0), seen=FakePresence())
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.disconnect()
        seq = ann.send(kinds.PRESENCE, user="bob")
        self.assertEqual(
            read(ann.reply_to(seq), UserPresence), UserPresence(False, 0, int(core.hub.unix_time() * 1000))
        )

    def test_store_failure_leaves_last_seen_unknown(self):
        self.store.error = Unavailable("the store is stopping")
        seq = self.ask("bob")
        self.store.complete_reads()
        self.assertEqual(self.ann.reply_to(seq).get(kinds.ERROR_CODE), Unavailable.code)

    def test_time_of_an_online_user_is_refreshed_in_case_of_a_crash(self):
        users = self.core.router.presence.users
        users.refresh_last_seen(0)
        self.core.pass_time(2)
        users.refresh_last_seen(299)
        self.assertEqual(len(self.store.batches), 1)
        users.refresh_last_seen(300)
        self.assertEqual(self.store.times["default", "ann"], int(self.core.hub.unix_time() * 1000))

    def test_refresh_skips_users_who_have_left(self):
        for number in range(BATCH_MAX):
            self.core.connect(f"u{number}")
        users = self.core.router.presence.users
        users.refresh_last_seen(0)
        users.refresh_last_seen(300)
        self.ann.disconnect()
        left_at_ms = int(self.core.hub.unix_time() * 1000)
        self.core.pass_time(2)
        users.refresh_last_seen(301)
        self.assertEqual(self.store.times["default", "ann"], left_at_ms)

    def test_last_seen_is_written_in_batches(self):
        self.assertEqual(self.store.batches, [])
        self.core.pass_time(1.2)
        self.assertEqual([[entry[:2] for entry in batch] for batch in self.store.batches], [[("default", "ann")]])

        for number in range(BATCH_MAX):
            self.core.connect(f"u{number}")
        self.assertEqual([len(batch) for batch in self.store.batches], [1, BATCH_MAX])
        self.core.router.presence.users.stop()
        self.assertEqual([len(batch) for batch in self.store.batches[2:]], [BATCH_MAX, 1])

    def test_watcher_sees_user_online_and_offline(self):
        seq = self.ann.send(kinds.SUBSCRIBE, "$user.bob")
        self.store.complete_reads()
        self.assertEqual(self.presence_in_reply(seq), UserPresence(False))
        first = self.core.connect("bob")
        second = self.core.connect("bob")
        self.assertEqual(presence_events(self.ann), [("occupied", "$user.bob", "")])

        first.disconnect()
        second.disconnect()
        self.core.pass_time(1)
        third = self.core.connect("bob")
        self.core.pass_time(5)
        self.assertEqual(presence_events(self.ann), [])

        third.disconnect()
        self.core.pass_time(2.2)
        self.assertEqual(presence_events(self.ann), [("vacated", "$user.bob", "")])

        self.ann.send(kinds.UNSUBSCRIBE, "$user.bob")
        self.core.connect("bob")
        self.assertEqual(presence_events(self.ann), [])

    def test_watching_user_needs_permission(self):
        core = Core(permit=Permit(subscribe=("**",), publish=("**",), presence=("team.*",)))
        ann = core.connect("ann")
        for kind, name, code in (
            (kinds.SUBSCRIBE, "$user.team.bob", None),
            (kinds.SUBSCRIBE, "$user.bob", errors.Denied.code),
            (kinds.SUBSCRIBE, "$x", errors.Denied.code),
            (kinds.SUBSCRIBE, "$user.*", errors.BadName.code),
            (kinds.SUBSCRIBE, "$user.", errors.Denied.code),
            (kinds.PUBLISH, "$user.team.bob", errors.Denied.code),
        ):
            answer = ann.reply_to(ann.send(kind, name))
            self.assertEqual(answer.get(kinds.ERROR_CODE), code, name)

    def test_rebinding_session_updates_both_users(self):
        core = Core(config(0.0))
        watcher = core.connect("w")
        for user in ("ann", "bob"):
            watcher.send(kinds.SUBSCRIBE, f"$user.{user}")
        ann = core.connect("ann").connection.session
        watcher.receive()
        core.sessions.bind(ann, "bob")
        core.sessions.bind(ann, "bob")
        self.assertEqual(
            [event[:2] for event in presence_events(watcher)], [("vacated", "$user.ann"), ("occupied", "$user.bob")]
        )
        core.sessions.bind(ann, "")
        self.assertEqual([event[:2] for event in presence_events(watcher)], [("vacated", "$user.bob")])


class OccurrenceTests(SynchronousTestCase):
    def test_session_lifecycle_events_arrive_in_order(self):
        core = Core()
        events: list[LifecycleEvent] = []
        core.hub.on_lifecycle_event = events.append
        ann = core.connect("ann", device="phone")
        session = ann.connection.session.id
        ann.send(kinds.SUBSCRIBE, "room.1", {"role": "host", "info": {"mood": "ok"}})
        core.pass_time(1)
        ann.disconnect()

        self.assertEqual(
            [(event.event, event.channel) for event in events],
            [
                ("session_started", ""),
                ("user_online", ""),
                ("occupied", "room.1"),
                ("joined", "room.1"),
                ("left", "room.1"),
                ("vacated", "room.1"),
                ("user_offline", ""),
                ("session_ended", ""),
            ],
        )

        left = events[4]
        at = int(core.hub.unix_time() * 1000)
        self.assertEqual(
            msgspec.json.decode(msgspec.json.encode(left)),
            {
                "event": "left",
                "realm": "default",
                "at": at,
                "channel": "room.1",
                "user": "ann",
                "session": session,
                "device": "phone",
                "role": "host",
                "info": {"mood": "ok"},
                "since": at - 1000,
            },
        )
        self.assertEqual((events[-1].reason, events[-1].user), ("test", "ann"))
