"""Tests for rooms as an application uses them: from its back end, its tests and its clients."""

import asyncio
import os
import signal
import subprocess

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.base import PAGE_DEFAULT
from relay.client.aio import connect
from relay.rooms import Room, backend_method
from relay.test.support.paths import JS, ROOT
from relay.test.support.polling import until
from relay.test.support.requirements import require
from relay.testing import RelayServer

WAIT_S = 60


class Cards(Room):
    pattern = "cards.*"
    rate = 0.1

    def created(self):
        self.deck = ["ace"]
        self.state = {"stake": self.properties.get("stake")}

    def asked(self, member, name, value):
        return getattr(self, "deck", None)

    @backend_method
    def add_card(self, card: str):
        self.deck.append(card)


class ApplicationTests(SynchronousTestCase):
    def setUp(self):
        self.server = self.enterContext(RelayServer({"rooms": {"classes": [f"{__name__}:Cards"]}}))

    def play(self, scenario):
        async def run():
            async with await connect(self.server.url, token=self.server.token("ann")) as client:
                await asyncio.wait_for(scenario(client), WAIT_S)

        asyncio.run(run())

    def test_back_end_lists_more_than_one_page(self):
        backend = self.server.backend
        names = [backend.create_room("cards.*", wait_s=600).room for _ in range(PAGE_DEFAULT + 1)]
        self.assertEqual([summary.room for summary in backend.list_rooms("cards.*")], sorted(names))

    def test_migration_of_a_room_from_the_back_end_reveals_its_bug(self):
        created = self.server.backend.create_room("cards.*", {"stake": 5}, private=True)

        async def scenario(client):
            room = await client.rooms.join(created.room, code=created.code)
            self.assertEqual(await anext(aiter(room)), {"stake": 5})
            await until(lambda: "self.deck is lost when the room migrates" in self.server.log)

            self.assertEqual(self.server.migrate_room(room.name), ["self.deck is lost"])
            self.assertIsNone(await room.ask("deck"))

        self.play(scenario)

    def test_back_end_calls_and_closes_a_room(self):
        async def scenario(client):
            room = await client.rooms.create("cards.*")
            self.assertIsNone(self.server.backend.call_room(room.name, "add_card", card="king"))
            self.assertEqual(await room.ask("deck"), ["ace", "king"])

            self.server.backend.close_room(room.name)
            await until(lambda: room.reason)
            self.assertEqual((room.reason, room.interruption), ("closed", "operator"))

        self.play(scenario)

    def test_room_of_a_crashed_node_is_lost(self):
        async def scenario(client):
            room = await client.rooms.create("cards.*")
            os.kill(self.server.pid, signal.SIGKILL)
            await until(lambda: self.server.pid is None)
            await asyncio.to_thread(self.server.start)

            async for _ in room:
                pass
            self.assertEqual(room.reason, "lost")

        self.play(scenario)


class JavaScriptTests(SynchronousTestCase):
    def test_first_state_and_failed_rejoins(self):
        module = ROOT / "relay/client/browser/relay-rooms.js"
        command = [require("node"), JS / "rooms_client.mjs", module.as_uri()]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
