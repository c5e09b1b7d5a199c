"""Tests for inspecting and changing channels through the HTTP API."""

from __future__ import annotations

import msgspec

from relay.config.api import Api as ApiConfig
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase, key
from relay.wire import kinds


class ChannelTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        self.use(ApiConfig(this_machine="operate"))

    def test_channels_are_paged_by_name(self):
        client = self.core.connect("ann")
        other = self.core.connect("bob")
        for name in ("c", "room.2", "room.1", "a", "room.*"):
            client.send(kinds.SUBSCRIBE, name)
        other.send(kinds.SUBSCRIBE, "a")

        page = self.json("channel.list?limit=2", method="GET")
        self.assertEqual([(row["channel"], row["members"]) for row in page["channels"]], [("a", 2), ("c", 1)])

        client.send(kinds.UNSUBSCRIBE, "c")
        page = self.json("channel.list", msgspec.json.encode({"after": page["next"]}))
        self.assertEqual([row["channel"] for row in page["channels"]], ["room.*", "room.1", "room.2"])
        self.assertEqual(page["next"], "")

        page = self.json("channel.list", b'{"pattern":"room.*"}')
        self.assertEqual([row["channel"] for row in page["channels"]], ["room.*", "room.1", "room.2"])

    def test_listing_many_channels_yields_to_reactor(self):
        client = self.core.connect("ann")
        for number in range(5000):
            client.send(kinds.SUBSCRIBE, f"c.{number:04}")
        self.send("channel.list", b'{"after":"c.4000","limit":3}')
        self.assertEqual(self.talk.transport.value(), b"")
        for _ in range(3):
            self.core.clock.advance(0)
        page = msgspec.json.decode(self.answer().body)
        self.assertEqual([row["channel"] for row in page["channels"]], ["c.4001", "c.4002", "c.4003"])

    def test_presence_lists_members_with_info(self):
        client = self.core.connect("ann", device="phone")
        client.send(kinds.SUBSCRIBE, "room.1", {"info": {"mood": "good"}, "role": "host"})
        presence = self.json("channel.presence?channel=room.1", method="GET")
        (member,) = presence["members"]
        self.assertEqual((presence["count"], member["user"], member["role"]), (1, "ann", "host"))
        self.assertEqual((member["device"], member["info"]), ("phone", {"mood": "good"}))

        presence = self.json("channel.presence?channel=room.1&count_only=true", method="GET")
        self.assertEqual(presence, {"realm": "default", "count": 1, "members": [], "unsure": 0})

    def test_history_is_paged(self):
        client = self.core.connect("ann")
        client.send(kinds.PUBLISH, "kept.1", {"n": 1}, metadata={"a": "b"})
        self.json("publish/kept.1", b"two")
        self.json("publish/kept.1", b"\xff")

        page = self.json("channel.history?channel=kept.1&limit=2", method="GET")
        first, second = page["messages"]
        self.assertEqual((first["offset"], first["user"], first["body"]), (1, "ann", {"n": 1}))
        self.assertEqual((first["metadata"], second["text"], page["last"]), ({"a": "b"}, "two", 3))
        self.assertNotIn("user", second)

        page = self.json("channel.history", b'{"channel":"kept.1","after":%d}' % page["next"])
        self.assertEqual([row["data"] for row in page["messages"]], ["/w=="])
        self.assertNotIn("next", page)
        self.assertIn("no history", self.problem(409, "channel.history?channel=a", method="GET")["detail"])

    def test_purge_starts_new_epoch(self):
        self.json("publish/kept.1", b"one")
        before = self.json("channel.history?channel=kept.1", method="GET")
        self.json("channel.purge", b'{"channel":"kept.1"}')
        after = self.json("channel.history?channel=kept.1", method="GET")
        self.assertEqual((after["messages"], len(before["messages"])), ([], 1))
        self.assertNotEqual(after["epoch"], before["epoch"])
        self.assertEqual(self.json("publish/kept.1", b"two")["offset"], 1)
        self.assertIn("no history", self.problem(409, "channel.purge", b'{"channel":"a"}')["detail"])

    def test_purge_deletes_the_last_value(self):
        self.json("publish", b'{"channel":"kept.1","text":"one","retained":true}')
        self.json("channel.purge", b'{"channel":"kept.1"}')
        self.assertEqual(self.core.router.last_values.find("default", "kept.*"), [])

    def test_user_can_be_added_and_removed_as_member(self):
        client = self.core.connect("ann")
        request = b'{"channel":"room.1","user":"ann"}'
        self.assertEqual(self.json("channel.subscribe", request), {"realm": "default", "changed": True})
        self.assertEqual(self.json("channel.subscribe", request), {"realm": "default", "changed": False})
        self.assertEqual(self.json("publish/room.1", b"x"), {"reached": 1})
        self.assertEqual(len(client.receive(kinds.EVENT)), 1)

        self.assertEqual(self.json("channel.unsubscribe", request), {"realm": "default", "changed": True})
        self.assertEqual(self.json("channel.unsubscribe", request), {"realm": "default", "changed": False})
        self.assertEqual(self.json("publish/room.1", b"x"), {"reached": 0})

    def test_key_adds_members_only_within_its_names(self):
        self.use(ApiConfig(keys=(key("room", role="operate", names=("room.*",)),)))
        bearer = {"Authorization": "Bearer room"}
        for channel in ("secret", "**", "room.**"):
            request = msgspec.json.encode({"channel": channel, "user": "eve"})
            for name in ("channel.subscribe", "channel.unsubscribe"):
                self.assertIn("allowed: room.*", self.problem(403, name, request, **bearer)["detail"])
        self.assertTrue(self.json("channel.subscribe", b'{"channel":"room.*","user":"eve"}', **bearer)["changed"])


class ChannelTestsOverResource(OverResource, ChannelTests):
    pass
