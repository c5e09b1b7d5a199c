"""Compares how generated types are stored, and how their rooms migrate, with version 0.7."""

import functools
import json
import subprocess
import sys

from hypothesis import HealthCheck, given, settings
from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import upgrade
from relay.test.support.generated_types import typed_values
from relay.test.support.installing import scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require

VERSION_0_7 = "bcab778b"
EXAMPLES = 60

PROGRAM = """
import json, os, sys, types
import msgspec
from relay.client.coordination.values import encode_value
from relay.core.rooms import messages, migration
from relay.errors import InternalError
from relay.rooms import Room
from relay.test.support.fixtures.rooms import RoomCase
from relay.wire import events

assert events.__file__.startswith(os.getcwd()), events.__file__

def restore(runner, transfer):
    try:
        migration.restore_room(runner, msgspec.msgpack.decode(bytes.fromhex(transfer), type=messages.NodeRequest))
    except InternalError:
        return "refused"
    return repr(runner.room.state)

for source, foreign_transfer in json.load(sys.stdin):
    module = sys.modules["example"] = types.ModuleType("example")
    exec(source, vars(module))

    class Game(Room):
        pattern = "game.*"
        state: dict[str, module.Annotation]

    case = RoomCase()
    case.start(Game)
    host = case.nodes[0].rooms.host
    build_runner = getattr(host, "build_runner", None) or host._build_runner  # The release has the latter.
    runner = build_runner("default", "game.1")
    runner.room.state = {"value": module.value}
    transfer = migration.serialize_room(runner)
    packed = msgspec.msgpack.encode(transfer).hex()
    bodies = [events.encode(module.value, codec) for codec in (None, "msgpack")]
    print(json.dumps({
        "stored": repr([encode_value(module.value), bodies, transfer.saved]),
        "transfer": packed,
        "own room": restore(runner, packed),
        "foreign room": foreign_transfer and restore(runner, foreign_transfer),
    }))
"""


def generate_sources():
    sources = []

    @settings(max_examples=EXAMPLES, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(typed_values(without=["mixed union"]))
    def collect(example):
        sources.append(example.source)

    collect()
    return sources


def run_in(checkout, sources, foreign_results=None):
    transfers = column(foreign_results, "transfer") if foreign_results else [None] * len(sources)
    request = json.dumps(list(zip(sources, transfers, strict=True)))
    command = [sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, cwd=checkout, input=request, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr[-3000:]
    return [json.loads(line) for line in result.stdout.splitlines()]


def column(results, name):
    return [each[name] for each in results]


@functools.cache
def exchange():
    """Return the results of version 0.7 and of today's code, each of which has also restored the other's rooms."""
    checkout = scratch_directory() / VERSION_0_7
    upgrade.extract(VERSION_0_7, checkout)
    sources = generate_sources()
    old = run_in(checkout, sources, run_in(ROOT, sources))
    return old, run_in(ROOT, sources, old)


class StoredFormTests(SynchronousTestCase):
    def setUp(self):
        require("history")
        self.old, self.new = exchange()

    def test_stored_bytes_are_the_same(self):
        self.assertEqual(column(self.new, "stored"), column(self.old, "stored"))

    def test_room_arrives_on_an_old_node_as_it_does_between_old_nodes(self):
        self.assertEqual(column(self.old, "foreign room"), column(self.old, "own room"))

    def test_room_arrives_from_an_old_node_as_it_does_between_old_nodes(self):
        self.assertEqual(column(self.new, "foreign room"), column(self.old, "own room"))

    def test_every_room_that_could_migrate_still_can_and_so_can_others(self):
        def refused(results):
            return {index for index, each in enumerate(results) if each["own room"] == "refused"}

        self.assertLess(refused(self.new), refused(self.old))
