"""Tests for channel subscriptions, publications and presence (``relay.core.channels.channels``)."""

from __future__ import annotations

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelRule, Config, Limits
from relay.config.auth import Permit
from relay.config.history import ChannelHistory
from relay.core.channels.event_filters import subscribers_of
from relay.core.hub import FORWARDED_FIELDS, FORWARDED_IN_REPLIES
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds, names
from relay.wire.filters import wrap
from relay.wire.handshake import Members, UserPresence, read
from relay.wire.message import Fields, Message


def reply_error_code(guest: FakeClient, seq: int) -> int:
    message = guest.reply_to(seq)
    assert message.kind == kinds.ERROR, message.describe()
    return int(message.get(kinds.ERROR_CODE))


class PublishingTests(SynchronousTestCase):
    hub = Core().hub

    @given(st.dictionaries(st.sampled_from([field for field in kinds.FIELDS if field != kinds.METADATA]), st.just("x")))
    def test_only_allowed_fields_are_forwarded(self, fields: Fields):
        for which in (FORWARDED_FIELDS, FORWARDED_IN_REPLIES):
            plain = {number: value for number, value in fields.items() if number in which}
            self.assertEqual(self.hub.forwarded_fields(fields, which), plain or None)

    def test_reaches_members_and_patterns_once(self):
        core = Core()
        ann, bob, eve = core.connect("ann"), core.connect("bob"), core.connect("eve")
        for pattern in ("room.1", "room.*", "**"):
            bob.send(kinds.SUBSCRIBE, pattern)
        eve.send(kinds.SUBSCRIBE, "room.2")
        bob.receive()
        eve.receive()

        seq = ann.send(kinds.PUBLISH, "room.1", b"hi", codec=kinds.TEXT)
        self.assertEqual(ann.reply_to(seq).fields, {kinds.REACHED: 1})
        (event,) = bob.receive()
        self.assertEqual((event.kind, event.name, event.body, event.codec), (kinds.EVENT, "room.1", b"hi", kinds.TEXT))
        self.assertEqual(event.get(kinds.FROM_USER), "ann")
        self.assertEqual(eve.receive(), [])

    def test_from_is_stamped(self):
        """The server sets the sender, and drops any server-only fields that the client sent."""
        core = Core()
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "c")
        bob.receive()
        ann.send(kinds.PUBLISH, "c", b"", from_user="root", from_realm="other", offset=7, origin_node="n9", priority=2)
        (event,) = bob.receive()
        self.assertEqual(event.get(kinds.FROM_USER), "ann")
        self.assertEqual(set(event.fields or ()), {kinds.FROM_USER, kinds.FROM_SESSION, kinds.PRIORITY})

    def test_audience_selects_subscribers(self):
        core = Core(Config(channels=(ChannelRule(pattern="kept", history=ChannelHistory()),)))
        ann, *others = (core.connect(user) for user in ("ann", "bob", "eve"))
        for name in ("c", "kept"):
            for subscriber in others:
                subscriber.send(kinds.SUBSCRIBE, name)
            fields: Fields = {kinds.AUDIENCE: lambda session: session.user == "eve", kinds.PRIORITY: 2}
            ann.connection.receive(Message(kinds.PUBLISH, name, seq=7, fields=fields))
            self.assertEqual(ann.reply_to(7).get(kinds.REACHED), 1)
            priorities = [[event.get(kinds.PRIORITY) for event in guest.receive(kinds.EVENT)] for guest in others]
            self.assertEqual(priorities, [[], [2]])
            ann.receive()

    def test_no_echo_skips_publisher(self):
        core = Core(Config(channels=(ChannelRule(pattern="quiet.*", echo=False),)))
        ann = core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "**")
        ann.receive()
        ann.send(kinds.PUBLISH, "a", b"", flags=kinds.NO_ECHO)
        ann.send(kinds.PUBLISH, "quiet.1", b"")
        self.assertEqual(ann.receive(kinds.EVENT), [])
        ann.send(kinds.PUBLISH, "a", b"")
        self.assertEqual(len(ann.receive(kinds.EVENT)), 1)

    def test_channels_are_separate_per_realm(self):
        core = Core()
        ann, bob = core.connect("ann", realm="one"), core.connect("bob", realm="two")
        bob.send(kinds.SUBSCRIBE, "**")
        bob.receive()
        ann.send(kinds.PUBLISH, "c", b"")
        seq = ann.send(kinds.PUSH, "c", b"", user="bob")
        self.assertEqual(reply_error_code(ann, seq), errors.NoReceiver.code)
        self.assertEqual(bob.receive(), [])
        bob.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL})
        self.assertEqual(sorted(core.hub.realms), ["one"])

    def test_rejection_always_sends_error(self):
        core = Core(permit=Permit(publish=("mine.{user}.**",), subscribe=("open.*",)))
        ann = core.connect("ann")
        self.assertEqual(ann.reply_to(ann.send(kinds.PUBLISH, "mine.ann.x", b"")).kind, kinds.REPLY)
        self.assertEqual(reply_error_code(ann, ann.send(kinds.PUBLISH, "mine.bob.x", b"")), errors.Denied.code)
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "open.**")), errors.Denied.code)
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "")), errors.BadName.code)

        ann.receive()
        ann.send(kinds.PUBLISH, "theirs", b"", seq=0)
        (error,) = ann.receive()
        self.assertEqual((error.kind, error.seq, error.name), (kinds.ERROR, 0, "theirs"))

        core = Core()
        ann = core.connect("ann")
        for bad in ("", "a\x00b", "x" * 256, "$sys.a"):
            self.assertIn(
                reply_error_code(ann, ann.send(kinds.PUBLISH, bad, b"")), (errors.BadName.code, errors.Denied.code), bad
            )

    def test_message_id_counts_towards_the_size_of_the_fields(self):
        ann = Core(Config(limits=Limits(metadata_bytes_max=30))).connect("ann")
        seq = ann.send(kinds.PUBLISH, "c", b"", message_id=bytes(31))
        self.assertEqual(reply_error_code(ann, seq), errors.LimitExceeded.code)

    def test_metadata_is_forwarded_and_validated(self):
        core = Core(Config(limits=Limits(metadata_bytes_max=30)))
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "c")
        bob.receive()
        ann.send(kinds.PUBLISH, "c", b"", metadata={"k": "v"})
        self.assertEqual(bob.receive()[0].get(kinds.METADATA), {"k": "v"})
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.PUBLISH, "c", b"", metadata={"relay.x": ""})), errors.BadBody.code
        )
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.PUBLISH, "c", b"", metadata={"k": "v" * 30})),
            errors.LimitExceeded.code,
        )
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.PUBLISH, "c", b"", conflation_key="k" * 65_000)),
            errors.LimitExceeded.code,
        )
        self.assertEqual(bob.receive(), [])

    def test_filters_are_undone_for_who_cannot(self):
        core = Core()
        ann, bob, eve = core.connect("ann"), core.connect("bob", filters=["gzip"]), core.connect("eve")
        for guest in (bob, eve):
            guest.send(kinds.SUBSCRIBE, "c")
            guest.receive()

        wrapped = wrap(b"hello" * 100, [kinds.GZIP])
        ann.send(kinds.PUBLISH, "c", wrapped, filters=(kinds.GZIP,))
        (event,) = bob.receive()
        self.assertEqual((event.body, event.get(kinds.FILTERS)), (wrapped, (kinds.GZIP,)))
        (event,) = eve.receive()
        self.assertEqual((event.body, event.get(kinds.FILTERS)), (b"hello" * 100, None))

        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.PUBLISH, "c", b"junk", filters=(kinds.GZIP,))), errors.FilterError.code
        )
        bomb = wrap(b"\0" * 1_000_000, [kinds.GZIP])
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.PUBLISH, "c", bomb, filters=(kinds.GZIP,))), errors.FilterError.code
        )
        self.assertEqual(bob.receive() + eve.receive(), [])

    @given(
        st.lists(st.sampled_from(["a", "b", "a.b", "a.*", "*", "**", "a.**", "*.b", "b.*"]), max_size=8),
        st.sampled_from(["a", "b", "a.b", "a.c", "b.b", "a.b.c"]),
    )
    @settings(max_examples=80)
    def test_receivers_match_reference(self, subscriptions, name):
        core = Core()
        guests = [core.connect(f"u{number}") for number in range(3)]
        for number, pattern in enumerate(subscriptions):
            guests[number % 3].send(kinds.SUBSCRIBE, pattern)

        realm = core.hub.realms["default"]
        expected = {
            session
            for session in realm.sessions
            if any(names.matches(subscription, name) for subscription in session.subscriptions)
        }
        actual = list(subscribers_of(realm, name))
        self.assertEqual(len(actual), len(set(actual)))
        self.assertEqual(set(actual), expected)


class LimitTests(SynchronousTestCase):
    def test_subscriptions_channels_and_members_are_limited(self):
        core = Core(Config(limits=Limits(subscriptions_max=2, channels_max=3, channel_members_max=1)))
        ann, bob = core.connect("ann"), core.connect("bob")
        for name in ("a", "b"):
            self.assertEqual(ann.reply_to(ann.send(kinds.SUBSCRIBE, name)).kind, kinds.REPLY)
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "c")), errors.LimitExceeded.code)
        self.assertEqual(reply_error_code(bob, bob.send(kinds.SUBSCRIBE, "a")), errors.LimitExceeded.code)
        self.assertEqual(bob.reply_to(bob.send(kinds.SUBSCRIBE, "c")).kind, kinds.REPLY)
        self.assertEqual(reply_error_code(bob, bob.send(kinds.SUBSCRIBE, "d")), errors.LimitExceeded.code)

        ann.send(kinds.UNSUBSCRIBE, "b")
        self.assertEqual(bob.reply_to(bob.send(kinds.SUBSCRIBE, "d")).kind, kinds.REPLY)

    def test_subscription_options_are_limited_per_session(self):
        core = Core(Config(limits=Limits(subscription_bytes_max=4000)))
        ann = core.connect("ann")
        session = ann.connection.session
        since = {"since": {"epoch": "e" * 255}}
        options = ({"info": "i" * 998}, {"role": "r" * 200}, {"tags": {"t": "v" * 839}}, since)
        sizes = []
        for number, option in enumerate(options):
            self.assertEqual(ann.reply_to(ann.send(kinds.SUBSCRIBE, str(number), option)).kind, kinds.REPLY)
            sizes.append(session.subscribed_bytes)
        self.assertEqual(sizes, [1000, 1200, 2200, 2455])

        ann.send(kinds.SUBSCRIBE, "4", {"info": "i" * 998})
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "5", {"info": "i" * 998})), errors.LimitExceeded.code
        )
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "6", {"since": {"epoch": "e" * 256}})), errors.BadBody.code
        )
        self.assertEqual(ann.reply_to(ann.send(kinds.SUBSCRIBE, "4", {"role": "r"})).kind, kinds.REPLY)
        self.assertEqual(ann.reply_to(ann.send(kinds.SUBSCRIBE, "5", {"info": "i" * 998})).kind, kinds.REPLY)

        for name in list(session.subscriptions):
            ann.send(kinds.UNSUBSCRIBE, name)
        self.assertEqual(session.subscribed_bytes, 0)

    def test_new_pattern_is_refused_at_limit(self):
        core = Core(Config(limits=Limits(patterns_max=2)))
        ann, bob = core.connect("ann"), core.connect("bob")
        for name in ("a.*", "b.**", "plain", "a.*"):
            self.assertEqual(ann.reply_to(ann.send(kinds.SUBSCRIBE, name)).kind, kinds.REPLY, name)
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "c.*")), errors.LimitExceeded.code)
        self.assertNotIn("c.*", core.hub.realms["default"].channels)
        self.assertEqual(bob.reply_to(bob.send(kinds.SUBSCRIBE, "c.*")).kind, kinds.REPLY)

        ann.send(kinds.UNSUBSCRIBE, "plain")
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "c.*")), errors.LimitExceeded.code)
        ann.send(kinds.UNSUBSCRIBE, "a.*")
        self.assertEqual(ann.reply_to(ann.send(kinds.SUBSCRIBE, "c.*")).kind, kinds.REPLY)
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "a.*")), errors.LimitExceeded.code)

    def test_empty_channel_is_deleted(self):
        core = Core()
        ann = core.connect("ann")
        for name in ("a", "a.*", "**"):
            ann.send(kinds.SUBSCRIBE, name)
        realm = core.hub.realms["default"]
        ann.send(kinds.UNSUBSCRIBE, "a")
        self.assertEqual(reply_error_code(ann, ann.send(kinds.UNSUBSCRIBE, "a")), errors.NotFound.code)
        ann.disconnect()
        self.assertEqual((realm.channels, len(realm.patterns), core.hub.realms), ({}, 0, {}))


class PresenceTests(SynchronousTestCase):
    def test_watcher_sees_members_joins_and_leaves(self):
        core = Core()
        ann, bob = core.connect("ann", device="phone"), core.connect("bob")
        ann.send(kinds.SUBSCRIBE, "room", {"role": "host", "info": {"mood": "ok"}})
        seq = bob.send(kinds.SUBSCRIBE, "room", {"presence": True})
        listed = msgspec.json.decode(bob.reply_to(seq).body)
        self.assertEqual(listed["count"], 2)
        self.assertEqual(listed["presence"][0]["user"], "ann")
        self.assertEqual(listed["presence"][0]["info"], {"mood": "ok"})

        eve = core.connect("eve")
        bob.receive()
        eve.send(kinds.SUBSCRIBE, "room")
        eve.disconnect()
        joined, left = bob.receive()
        self.assertEqual((joined.kind, joined.name, joined.get(kinds.FROM_USER)), (kinds.JOINED, "room", "eve"))
        self.assertEqual((left.kind, left.get(kinds.FROM_USER)), (kinds.LEFT, "eve"))
        answer = read(bob.reply_to(bob.send(kinds.PRESENCE, "room")), Members)
        self.assertEqual([member.user for member in answer.members], ["ann", "bob"])

    def test_presence_works_through_pattern(self):
        core = Core()
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "room.*", {"presence": True})
        bob.receive()
        ann.send(kinds.SUBSCRIBE, "room.7")
        self.assertEqual(
            [(message.kind, message.name) for message in bob.receive()],
            [(kinds.OCCUPIED, "room.7"), (kinds.JOINED, "room.7")],
        )

    def test_user_presence_reports_session_count(self):
        core = Core()
        ann = core.connect("ann")
        core.connect("bob")
        core.connect("bob")
        for user, expected in (("bob", UserPresence(True, 2)), ("eve", UserPresence(False, 0))):
            self.assertEqual(read(ann.reply_to(ann.send(kinds.PRESENCE, user=user)), UserPresence), expected)

    def test_presence_checks_permission_and_size(self):
        core = Core(
            Config(
                limits=Limits(info_bytes_max=10, presence_list_max=2),
                channels=(ChannelRule(pattern="dark", presence=False),),
            ),
            Permit(subscribe=("**",), presence=("open", "dark")),
        )
        guests = [core.connect(f"u{number}") for number in range(3)]
        ann = guests[0]

        self.assertEqual(reply_error_code(ann, ann.send(kinds.PRESENCE, "closed")), errors.Denied.code)
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "closed", {"presence": True})), errors.Denied.code
        )
        self.assertEqual(reply_error_code(ann, ann.send(kinds.PRESENCE, "dark")), errors.Unsupported.code)
        self.assertEqual(
            reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "open", {"info": "x" * 20})), errors.LimitExceeded.code
        )
        self.assertEqual(reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "open", {"presence": 1})), errors.BadBody.code)
        for info in (msgspec.msgpack.Ext(5, b"x"), {(1, 2): 3}):
            body = msgspec.msgpack.encode({"info": info})
            self.assertEqual(
                reply_error_code(ann, ann.send(kinds.SUBSCRIBE, "open", body, codec=kinds.MSGPACK)), errors.BadBody.code
            )

        for guest in guests:
            guest.send(kinds.SUBSCRIBE, "open")
        answer = read(ann.reply_to(ann.send(kinds.PRESENCE, "open")), Members)
        self.assertEqual((answer.count, len(answer.members)), (3, 2))
