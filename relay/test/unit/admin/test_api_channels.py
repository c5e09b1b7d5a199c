"""Tests for inspecting and changing channels through the HTTP API."""

from __future__ import annotations

import msgspec

from relay.config.api import Api as ApiConfig
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase, key
from relay.wire import kinds


class ChannelTests(ApiCase):
    """Channels, looked at and changed."""

    def setUp(self) -> None:
        super().setUp()
        self.use(ApiConfig(this_machine="operate"))

    def test_channels_are_paged_by_name(self):
        """By name, with the number of members, a page at a time, also when channels go meanwhile."""
        guest, other = self.core.guest("ann"), self.core.guest("bob")
        for name in ("c", "room.2", "room.1", "a", "room.*"):
            guest.send(kinds.SUBSCRIBE, name)
        other.send(kinds.SUBSCRIBE, "a")
        found = self.json("channel.list?limit=2", method="GET")
        self.assertEqual([(each["channel"], each["members"]) for each in found["channels"]], [("a", 2), ("c", 1)])
        guest.send(kinds.UNSUBSCRIBE, "c")
        found = self.json("channel.list", msgspec.json.encode({"after": found["next"]}))
        self.assertEqual([each["channel"] for each in found["channels"]], ["room.*", "room.1", "room.2"])
        self.assertEqual(found["next"], "")
        found = self.json("channel.list", b'{"pattern":"room.*"}')
        self.assertEqual([each["channel"] for each in found["channels"]], ["room.*", "room.1", "room.2"])

    def test_listing_many_channels_yields_to_reactor(self):
        """While thousands are looked at, others have their turn."""
        guest = self.core.guest("ann")
        for number in range(5000):
            guest.send(kinds.SUBSCRIBE, f"c.{number:04}")
        self.send("channel.list", b'{"after":"c.4000","limit":3}')
        self.assertEqual(self.talk.transport.value(), b"")
        for _ in range(3):
            self.core.clock.advance(0)
        found = msgspec.json.decode(self.answer().body)
        self.assertEqual([each["channel"] for each in found["channels"]], ["c.4001", "c.4002", "c.4003"])

    def test_presence_lists_members_with_info(self):
        """Who is there, with what they tell about themselves."""
        guest = self.core.guest("ann", device="phone")
        guest.send(kinds.SUBSCRIBE, "room.1", {"info": {"mood": "good"}, "role": "host"})
        found = self.json("channel.presence?channel=room.1", method="GET")
        (member,) = found["members"]
        self.assertEqual((found["count"], member["user"], member["role"]), (1, "ann", "host"))
        self.assertEqual((member["device"], member["info"]), ("phone", {"mood": "good"}))
        found = self.json("channel.presence?channel=room.1&count_only=true", method="GET")
        self.assertEqual(found, {"count": 1, "members": []})

    def test_history_is_paged(self):
        """What was published, by whom, a page at a time; a channel without history says so."""
        guest = self.core.guest("ann")
        guest.send(kinds.PUBLISH, "kept.1", {"n": 1}, metadata={"a": "b"})
        self.json("publish/kept.1", b"two")
        self.json("publish/kept.1", b"\xff")
        found = self.json("channel.history?channel=kept.1&limit=2", method="GET")
        first, second = found["messages"]
        self.assertEqual((first["offset"], first["user"], first["body"]), (1, "ann", {"n": 1}))
        self.assertEqual((first["metadata"], second["text"], found["last"]), ({"a": "b"}, "two", 3))
        self.assertNotIn("user", second)
        found = self.json("channel.history", b'{"channel":"kept.1","after":%d}' % found["next"])
        self.assertEqual([each["data"] for each in found["messages"]], ["/w=="])
        self.assertNotIn("next", found)
        self.assertIn("no history", self.problem(409, "channel.history?channel=a", method="GET")["detail"])

    def test_purge_starts_new_epoch(self):
        """What was published is forgotten, and clients can tell: another epoch begins."""
        self.json("publish/kept.1", b"one")
        before = self.json("channel.history?channel=kept.1", method="GET")
        self.json("channel.purge", b'{"channel":"kept.1"}')
        after = self.json("channel.history?channel=kept.1", method="GET")
        self.assertEqual((after["messages"], len(before["messages"])), ([], 1))
        self.assertNotEqual(after["epoch"], before["epoch"])
        self.assertEqual(self.json("publish/kept.1", b"two")["offset"], 1)
        self.assertIn("no history", self.problem(409, "channel.purge", b'{"channel":"a"}')["detail"])

    def test_user_can_be_added_and_removed_as_member(self):
        """A user can be made a member, with all sessions, and no longer."""
        guest = self.core.guest("ann")
        wanted = b'{"channel":"room.1","user":"ann"}'
        self.assertEqual(self.json("channel.subscribe", wanted), {"changed": True})
        self.assertEqual(self.json("channel.subscribe", wanted), {"changed": False})
        self.assertEqual(self.json("publish/room.1", b"x"), {"reached": 1})
        self.assertEqual(len(guest.take(kinds.EVENT)), 1)
        self.assertEqual(self.json("channel.unsubscribe", wanted), {"changed": True})
        self.assertEqual(self.json("channel.unsubscribe", wanted), {"changed": False})
        self.assertEqual(self.json("publish/room.1", b"x"), {"reached": 0})

    def test_key_adds_members_only_within_its_names(self):
        """A key makes members only of channels within its names: a user cannot be let into others by it."""
        self.use(ApiConfig(keys=(key("room", role="operate", names=("room.*",)),)))
        bearer = {"Authorization": "Bearer room"}
        for channel in ("secret", "**", "room.**"):
            wanted = msgspec.json.encode({"channel": channel, "user": "eve"})
            for name in ("channel.subscribe", "channel.unsubscribe"):
                self.assertIn("allowed: room.*", self.problem(403, name, wanted, **bearer)["detail"])
        self.assertTrue(self.json("channel.subscribe", b'{"channel":"room.*","user":"eve"}', **bearer)["changed"])


class ChannelTestsOverResource(OverResource, ChannelTests):
    pass
