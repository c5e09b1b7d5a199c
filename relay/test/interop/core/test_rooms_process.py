"""Tests for the rooms example on a real cluster, with the Python client and in a browser."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.bench.ports import free_port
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

ARENA = EXAMPLES / "arena"
PATIENT = """
from arena import Arena

class Patient(Arena):
    hold_s = 600
"""


class ArenaCase(SynchronousTestCase):
    """Needs the documentation, which an installed package has not."""

    def node(self, **settings: Any) -> NodeProcess:
        """One with the arena, whose limits of time no busy machine reaches; not started yet."""
        require("docs")
        rooms = {"classes": ["patient:Patient"], "nodes_timeout_s": WAIT_S, "lost_s": 600}
        node = NodeProcess({"rooms": rooms, **settings})
        self.addCleanup(node.close)
        (node.folder / "arena.py").write_text((ARENA / "arena.py").read_text())
        (node.folder / "patient.py").write_text(PATIENT)
        return node


class NodesTests(ArenaCase):
    """Two nodes."""

    def test_room_survives_drain_of_its_node(self):
        """Players of both are in one room, one of them by UDP. It outlives the node that it was made on."""
        ports = [free_port(), free_port()]
        mesh = {
            "secret": "a secret of the test's nodes",
            "look_s": 0.2,
            "find": [f"127.0.0.1:{each}" for each in ports],
        }
        nodes = [self.node(mesh={**mesh, "listen": f"tcp:{each}:interface=127.0.0.1"}) for each in ports]
        udp = free_port()
        nodes[1].config["listeners"].append({"address": f"udp:127.0.0.1:{udp}", "transport": "udp"})
        asyncio.run(self.play(nodes[0].start(), nodes[1], f"udp://127.0.0.1:{udp}"))

    async def steer(self, room: JoinedRoom, dx: float, *others: JoinedRoom) -> None:
        """Until all see it."""
        number = room.input({"dx": dx, "dy": 0})
        await until(lambda: all(each.state["blobs"][room.member]["dx"] == dx for each in (room, *others)))
        self.assertEqual(room.taken, number)

    async def play(self, first: NodeProcess, second: NodeProcess, udp: str) -> None:
        """The room is made while there is only the first."""
        events: list[str] = []
        options = ClientOptions(request_timeout_s=WAIT_S)
        async with await connect(first.tcp, second.tcp, prefer=True, user="ann", options=options) as ann:
            own = await ann.rooms.create("arena.*", {"map": "ice"}, on_event=lambda name, value: events.append(name))
            await asyncio.to_thread(second.start)
            await until(lambda: linked(first) == linked(second) == 1)
            async with await connect(udp, user="bob", options=options) as bob:
                self.assertEqual([each.room for each in await bob.rooms.list("arena.*")], [own.name])
                far = await bob.rooms.join_or_create("arena.*", {"map": "ice"})
                self.assertEqual((far.name, sorted(far.state["blobs"])), (own.name, sorted((own.member, far.member))))
                await until(lambda: far.member in own.state["blobs"])
                await self.steer(far, 0.5, own)
                own.input({"dx": 7, "dy": 0})
                await until(lambda: "$bad_input" in events)
                with self.assertRaises(errors.NoProvider):
                    await far.ask("anything")
                tick = far.tick
                first.signal(signal.SIGTERM)
                await until(lambda: first.process is not None and first.process.poll() is not None)
                await self.steer(own, -0.25, far)
                await self.steer(far, 0.75, own)
                self.assertEqual((far.tick > tick, second.metrics()['relay_rooms{pattern="arena.*"}']), (True, 1))
                # A session that begins anew takes up its seat.
                session = ann.welcome.session
                ann._core.link._resume_key = None
                assert ann._driver._adapter is not None
                ann._driver._adapter.lost("cut")
                await until(lambda: ann.state == "ready" and ann.welcome.session != session)
                await self.steer(own, 1, far)
                await far.leave()
            await until(lambda: list(own.state["blobs"]) == [own.member])
            second.signal(signal.SIGTERM)
            async for _ in own:
                pass
            self.assertEqual((own.reason, far.reason), ("closed", "left"))


class PageTests(ArenaCase):
    """The example as its configuration has it."""

    def test_page_plays_and_keeps_seat_on_reload(self):
        """With a bot; a reload keeps the seat; a name stays text; no state breaks the drawing."""
        require("chromium")
        node = self.node()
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
        tab.wait(lambda: any(int(each) > 10 for each in tab.texts("li b")), WAIT_S)  # the bot finds food
        tab.driver.set_script_timeout(WAIT_S)
        script = (JS / "arena.js").read_text()
        found = tab.driver.execute_script(f"return (async () => {{\n{script}\n}})()")
        self.assertEqual(found, ['{"a":{"c":2,"d":null},"__proto__":{"x":1}}', 2, "left", [2]])
        self.assertEqual((tab.complaints(), bot.poll()), ([], None))
