"""Tests for the rooms example on a real cluster, with the Python client and in a browser."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.client.rooms import JoinedRoom
from relay.config.loader.load import load
from relay.test.support.paths import EXAMPLES, JS
from relay.test.support.polling import until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.servers.redis_process import linked
from relay.util.ports import free_port

ARENA = EXAMPLES / "arena"
PATIENT = """
from arena import Arena

class Checkpointed(Arena):
    hold_s = 600

class Patient(Checkpointed):
    _relay_checkpoint_s = None  # It migrates instead, as the rooms of a mesh do.
"""


class ArenaCase(SynchronousTestCase):
    def create_node(self, **settings: Any) -> NodeProcess:
        """Return an unstarted node with the arena, and with timeouts that a busy host cannot reach."""
        require("checkout")
        rooms = {"classes": ["patient:Patient"], "nodes_timeout_s": WAIT_S, "lost_s": 600}
        node = NodeProcess({"rooms": rooms, **settings})
        self.addCleanup(node.close)
        (node.folder / "arena.py").write_text((ARENA / "arena.py").read_text())
        (node.folder / "patient.py").write_text(PATIENT)
        return node


class NodesTests(ArenaCase):
    def test_room_survives_drain_of_its_node(self):
        """Players on both nodes share the room, and one of them uses UDP."""
        ports = [free_port(), free_port()]
        mesh = {
            "secret": "a secret of the test's nodes",
            "look_s": 0.2,
            "find": [f"127.0.0.1:{port}" for port in ports],
        }
        nodes = [self.create_node(mesh={**mesh, "listen": f"tcp:{port}:interface=127.0.0.1"}) for port in ports]
        udp = free_port()
        nodes[1].config["listeners"].append({"address": f"udp:127.0.0.1:{udp}", "transport": "udp"})
        asyncio.run(self.play(nodes[0].start(), nodes[1], f"udp://127.0.0.1:{udp}"))

    async def steer(self, room: JoinedRoom, dx: float, *others: JoinedRoom) -> None:
        """Send an input, and wait until every player sees its effect."""
        number = room.input({"dx": dx, "dy": 0})
        await until(lambda: all(player.state["blobs"][room.member]["dx"] == dx for player in (room, *others)))
        self.assertEqual(room.taken, number)

    async def play(self, first: NodeProcess, second: NodeProcess, udp: str) -> None:
        """Create the room before the second node starts, so that the first node hosts it."""
        events: list[str] = []
        options = ClientOptions(request_timeout_s=WAIT_S)
        async with await connect(first.tcp, second.tcp, prefer=True, user="ann", options=options) as ann:
            anns_room = await ann.rooms.create(
                "arena.*", {"map": "ice"}, on_event=lambda name, value: events.append(name)
            )
            await asyncio.to_thread(second.start)
            await until(lambda: linked(first) == linked(second) == 1)
            async with await connect(udp, user="bob", options=options) as bob:
                self.assertEqual([entry.room for entry in await bob.rooms.list("arena.*")], [anns_room.name])
                bobs_room = await bob.rooms.join_or_create("arena.*", {"map": "ice"})
                self.assertEqual(bobs_room.name, anns_room.name)
                self.assertEqual(sorted(bobs_room.state["blobs"]), sorted((anns_room.member, bobs_room.member)))
                await until(lambda: bobs_room.member in anns_room.state["blobs"])
                await self.steer(bobs_room, 0.5, anns_room)
                anns_room.input({"dx": 7, "dy": 0})
                await until(lambda: "$bad_input" in events)
                with self.assertRaises(errors.NoProvider):
                    await bobs_room.ask("anything")
                tick = bobs_room.tick
                first.signal(signal.SIGTERM)
                await until(lambda: first.process is not None and first.process.poll() is not None)
                await self.steer(anns_room, -0.25, bobs_room)
                await self.steer(bobs_room, 0.75, anns_room)
                self.assertEqual((bobs_room.tick > tick, second.metrics()['relay_rooms{pattern="arena.*"}']), (True, 1))
                # A new session gets its seat back.
                session = ann.welcome.session
                ann._core.link._resume_key = None
                assert ann._driver._adapter is not None
                ann._driver._adapter.lost("cut")
                await until(lambda: ann.state == "ready" and ann.welcome.session != session)
                await self.steer(anns_room, 1, bobs_room)
                await bobs_room.leave()
            await until(lambda: list(anns_room.state["blobs"]) == [anns_room.member])
            second.signal(signal.SIGTERM)
            async for _ in anns_room:
                pass
            self.assertEqual((anns_room.reason, bobs_room.reason), ("closed", "left"))


class PageTests(ArenaCase):
    def test_page_plays_and_keeps_seat_on_reload(self):
        require("chromium")
        node = self.create_node()
        example = load(str(ARENA / "relay.yaml"), {})
        self.assertEqual(example.rooms.classes, ("arena:Arena",))
        node.config["listeners"][0]["http"] = {"files": example.listeners[0].http.files}
        node.start()
        bot = self.enterContext(subprocess.Popen([sys.executable, ARENA / "bots.py", "1", node.tcp]))
        self.addCleanup(bot.kill)
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        seats = set()
        for _ in range(2):
            tab.driver.get(node.page + "?name=<i>ann</i>")
            tab.wait(lambda: sorted(tab.texts("li bdi")) == ["<i>ann</i>", "Ada bot"], WAIT_S)
            seats.add(tab.driver.execute_script("return sessionStorage.seat"))
        self.assertEqual(len(seats), 1)
        tab.wait(lambda: any(int(score) > 10 for score in tab.texts("li b")), WAIT_S)  # the bot finds food
        tab.driver.set_script_timeout(WAIT_S)
        script = (JS / "arena.js").read_text()
        results = tab.driver.execute_script(f"return (async () => {{\n{script}\n}})()")
        self.assertEqual(results, ['{"a":{"c":2,"d":null},"__proto__":{"x":1}}', 2, "left", [2]])
        self.assertEqual((tab.complaints(), bot.poll()), ([], None))

    def test_page_goes_on_after_its_node_is_killed(self):
        require("chromium")
        node = self.create_node(rooms={"classes": ["patient:Checkpointed"]}, store={"kind": "sqlite"})
        node.config["listeners"][0]["http"] = {"files": str(ARENA / "public")}
        node.start()
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(node.page + "?name=ann")
        tab.wait(lambda: tab.texts("li.own bdi") == ["ann"], WAIT_S)

        node.kill()
        node.start()
        tab.wait(lambda: "gone back" in tab.texts("#news")[0], WAIT_S)
        tab.driver.execute_script("dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowLeft' }))")
        asyncio.run(self.join_beside(node, tab))

    async def join_beside(self, node: NodeProcess, tab: browsers.Tab) -> None:
        """Check that another player sees the page's input, and that the page sees that player."""
        async with await connect(node.tcp, user="bob") as bob:
            room = await until(lambda: self.try_to_join(bob))
            await until(lambda: any(blob["dx"] == -1 for blob in room.state["blobs"].values()))
            await asyncio.to_thread(tab.wait, lambda: sorted(tab.texts("li bdi")) == ["ann", "bob"], WAIT_S)

    async def try_to_join(self, client) -> JoinedRoom | None:
        try:
            return await client.rooms.join("arena.*")
        except errors.NotFound, errors.Unavailable:  # A slow disk has paused the room.
            return None
