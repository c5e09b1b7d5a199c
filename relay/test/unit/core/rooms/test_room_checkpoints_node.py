"""Tests for checkpoints on a whole node with its own files, and for the deployments that refuse them."""

import gc
import weakref

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config
from relay.core.rooms.room_types import RoomTypes
from relay.node.checks.rooms import check_checkpoints
from relay.node.cluster.backup import key_records
from relay.node.rooms import RoomService
from relay.rooms import Room, checkpointed
from relay.test.support.access import vault
from relay.test.support.fixtures.in_process import InProcessCase


@checkpointed(every_s=60)
class Notes(Room):
    pattern = "notes.*"

    def asked(self, member, name, value):
        self.state[name] = value


class LoneNodeTests(InProcessCase):
    def setUp(self):
        self.data = self.mktemp()
        self.start_node()
        self.room = self.wait(self.client.rooms.create("notes.*"))

    def start_node(self):
        rooms = {"classes": [f"{__name__}:Notes"], "key_group": "games"}
        self.start(data=self.data, store={"kind": "sqlite"}, rooms=rooms, key_groups=[{"name": "games"}])
        self.client = self.connect(user="ann")
        self.runners = self.service.parts[RoomService].manager.host.runners

    def test_restart_loses_nothing(self):
        self.wait(self.room.ask("last", "move"))
        self.stop()
        self.start_node()
        self.wait_until(lambda: self.runners)
        room = self.wait(self.client.rooms.join(self.room.name, key=self.room.key))
        self.assertEqual((room.member, room.state, room.rollbacks), (self.room.member, {"last": "move"}, 0))

    def test_game_can_keep_its_own_count_of_rollbacks(self):
        self.room.rollbacks = 3
        self.assertEqual(self.room.rollbacks, 3)

    def test_backup_has_the_checkpoints_but_not_their_hosts(self):
        state = self.service.parts.open_keys("games").state
        # The model of access tries to read a key of this form.
        self.assertIsNotNone(state.keys.get(vault.STATE_KEY.replace(vault.ROOM, self.room.name)))
        kinds = [record.key.partition("/")[0] for record in key_records(state)]
        self.assertEqual(kinds, ["relay.internal.rooms.state", "relay.internal.rooms.owner"])

    def test_closed_room_is_freed_without_the_collector(self):
        if gc.isenabled():
            gc.disable()
            self.addCleanup(gc.enable)
        reference = weakref.ref(self.runners["default", self.room.name].room)
        self.wait(self.room.leave())
        self.pass_time(3)
        self.assertIsNone(reference())


class RefusalTests(SynchronousTestCase):
    def refusal(self, **settings):
        config = msgspec.convert(settings, Config)
        return str(self.assertRaises(errors.ConfigError, check_checkpoints, config, RoomTypes([Notes])))

    def test_nodes_without_a_shared_store(self):
        self.assertIn("use a cluster", self.refusal(redis={"address": "tcp:127.0.0.1:6379"}))

    def test_store_in_memory(self):
        self.assertIn("store.kind: sqlite", self.refusal(store={"kind": "memory"}))

    def test_missing_key_group(self):
        self.assertIn("add it to key_groups", self.refusal(rooms={"key_group": "games"}))

    def test_invalid_interval(self):
        for every_s in (0, 61, "5"):
            room_class = checkpointed(every_s=every_s)(type("Odd", (Notes,), {}))
            self.assertRaises(errors.ConfigError, RoomTypes, [room_class])
