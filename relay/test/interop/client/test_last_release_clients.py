"""The clients of the last release work with today's node, and today's clients refuse its node."""

import asyncio
import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.client import ClientOptions, connect
from relay.test.interop.client.model import steps
from relay.test.interop.client.model.search import LANGUAGES, Case, open_search
from relay.test.support.doc_samples import with_ports
from relay.test.support.go_module import manual_program, with_module_path
from relay.test.support.installing import scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.releases import RELEASES, previous_python, sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess, inherited

TIMEOUT_S = 900
MODEL_SEEDS = range(1, 9)

PYTHON_PROGRAM = """
import asyncio, os, sys
from relay.client import aio

assert aio.__file__.startswith(os.getcwd()), aio.__file__

async def main(url):
    async with await aio.connect(url, user="ann") as client:
        events = aiter(await client.subscribe("room.*"))
        await client.publish("room.1", "event")
        print((await anext(events)).value)

        await client.register("add", lambda call: sum(call.value))
        print((await client.pull("add", [1, 2])).value)

        await client.enqueue("mails", "job")
        async for delivery in await client.consume("mails"):
            async with delivery:
                print(delivery.value)
            break

asyncio.run(asyncio.wait_for(main(sys.argv[1]), 60))
"""
JAVASCRIPT_PROGRAM = """
import { connect } from "./relay.js";
import { Queues } from "./relay-queues.js";

const relay = await connect(process.argv[2], { user: "ann" });
let receive;
const event = new Promise((resolve) => { receive = resolve; });
await relay.subscribe("room.*", receive);
await relay.publish("room.1", "event");
console.log((await event).value);

await relay.register("three", () => 3);
console.log(await relay.pull("three", ""));

const queues = new Queues(relay);
await queues.enqueue("mails", "job");
const job = await new Promise((resolve) => queues.consume("mails", resolve));
console.log(job.value);
await relay.close();
"""
EXPECTED_OUTPUT = "event\n3\njob\n"

GAME = """
from relay.rooms import Room

class Match(Room):
    pattern = "match.*"
    hold_s = 600

    def created(self):
        self.state = {"turn": 0, "moves": {}, "things": {}}

    def input(self, player, value):
        self.state["moves"][player.user] = value

    def step(self, tick, now):
        # A turn ends when all four have answered it, so nobody can miss one.
        if list(self.state["moves"].values()) == [self.state["turn"]] * 4:
            self.state["turn"] += 1
        turn = self.state["turn"]
        self.state["things"] = {str(n): {"n": n, "x": n * turn} for n in range(2 * turn, 2 * turn + 5)}
"""
PYTHON_PLAYER = """
import asyncio, json, os, sys
from relay.client import aio

assert aio.__file__.startswith(os.getcwd()), aio.__file__

async def main(url, user):
    seen = []
    async with await aio.connect(url, user=user) as client:
        room = await client.rooms.join_or_create("match.one")
        for turn in range(5):
            while room.state["turn"] < turn:
                await asyncio.sleep(0.01)
            seen.append(room.state["things"])
            if turn < 4:
                room.input(turn)
    print(json.dumps(seen))

asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 300))
"""
JAVASCRIPT_PLAYER = """
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "./relay.js";
import { Rooms } from "./relay-rooms.js";

const seen = [];
const signal = AbortSignal.timeout(300_000);
const relay = await connect(process.argv[2], { user: process.argv[3] });
const room = await new Rooms(relay).joinOrCreate("match.one");
for (let turn = 0; turn < 5; turn++) {
  while (room.state.turn < turn) await sleep(10, null, { signal });
  seen.push(room.state.things);
  if (turn < 4) room.input(turn);
}
console.log(JSON.stringify(seen));
await relay.close();
"""


def output_of(*command, cwd=ROOT):
    environment = inherited() | {"GOWORK": "off"}
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, f"in {cwd}:\n{result.stdout}{result.stderr}"
    return result.stdout


def javascript_command(sources, program):
    """Return the command that runs a program with the JavaScript client in ``sources``."""
    directory = scratch_directory()
    shutil.copytree(sources / "relay/client/browser", directory, dirs_exist_ok=True)
    (directory / "package.json").write_text('{"type": "module"}')
    (directory / "main.js").write_text(program)
    return [require("node"), directory / "main.js"]


def run_python(sources, node):
    return output_of(sys.executable, "-c", PYTHON_PROGRAM, node.tcp, cwd=sources)


def run_javascript(sources, node):
    return output_of(*javascript_command(sources, JAVASCRIPT_PROGRAM), node.websocket, cwd=sources)


def run_go(sources, node):
    program = node.folder / "main.go"
    program.write_text(with_module_path(with_ports(manual_program(sources), node), sources))
    return output_of(require("go"), "run", program, cwd=sources / "clients/go")


class PreviousClientTests(SynchronousTestCase):
    def setUp(self):
        require("history")
        self.sources = sources_of(RELEASES[-1])
        self.node = NodeProcess({"rooms": {"classes": ["game:Match"]}})
        self.addCleanup(self.node.close)
        (self.node.folder / "game.py").write_text(GAME)
        self.node.start()

    def test_python(self):
        for url in (self.node.tcp, self.node.websocket):
            self.assertEqual(output_of(sys.executable, "-c", PYTHON_PROGRAM, url, cwd=self.sources), EXPECTED_OUTPUT)

    def test_javascript(self):
        self.assertEqual(run_javascript(self.sources, self.node), EXPECTED_OUTPUT)

    def test_go(self):
        self.assertEqual(run_go(self.sources, self.node), "ann in room.1: hello\n")

    def test_match_with_todays_clients(self):
        outputs = []
        with ThreadPoolExecutor(4) as pool:
            for age, sources in (("old", self.sources), ("new", ROOT)):
                python = [sys.executable, "-c", PYTHON_PLAYER, self.node.tcp, f"{age}-python"]
                javascript = [*javascript_command(sources, JAVASCRIPT_PLAYER), self.node.websocket, f"{age}-javascript"]
                outputs += [pool.submit(output_of, *command, cwd=sources) for command in (python, javascript)]

        expected = [{str(n): {"n": n, "x": n * turn} for n in range(2 * turn, 2 * turn + 5)} for turn in range(5)]
        self.assertEqual([json.loads(output.result()) for output in outputs], [expected] * 4)


class PreviousClientModelTests(SynchronousTestCase):
    def test_every_client_passes_a_sample_of_the_model(self):
        """The sequences mix the clients' operations with lost connections and sessions."""
        require("history")
        cases = [Case(language, f"seed {seed}", steps.draw(seed, 0)) for seed in MODEL_SEEDS for language in LANGUAGES]

        async def play():
            async with open_search(sources=sources_of(RELEASES[-1])) as search:
                return [*map(str, await search.run(cases)), *await search.finish()]

        self.assertEqual(asyncio.run(play()), [])


class PreviousNodeTests(SynchronousTestCase):
    def setUp(self):
        require("history")
        self.node = NodeProcess({})
        self.addCleanup(self.node.close)
        self.node.python = previous_python(RELEASES[-1])
        self.node.start()

    def test_each_client_says_which_node_it_needs(self):
        for run in (run_python, run_javascript, run_go):
            with self.assertRaisesRegex(AssertionError, "this client needs a node of relay 2"):
                run(ROOT, self.node)

    def test_operators_tool_is_admitted(self):
        async def ask_for_version():
            async with await connect(self.node.tcp, options=ClientOptions(operates=True)) as client:
                return client.welcome.version

        self.assertEqual(asyncio.run(ask_for_version()), "1.0")
