"""Compares how values of generated types, and rooms that hold them, are stored by today's code and the last release."""

import json
import subprocess
import sys

from hypothesis import HealthCheck, given, settings
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.generated_types import typed_values
from relay.test.support.paths import ROOT
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require

EXAMPLES = 60

PROGRAM = """
import json, os, sys, types
import msgspec
from relay.core.rooms import messages, migration
from relay.errors import InternalError
from relay.rooms import Room
from relay.test.support.fixtures.rooms import RoomCase
from relay.wire import bodies, events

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
    runner = case.nodes[0].rooms.host.build_runner("default", "game.1")
    runner.room.state = {"value": module.value}
    transfer = migration.serialize_room(runner)
    packed = msgspec.msgpack.encode(transfer).hex()
    encoded = [events.encode(module.value, codec) for codec in (None, "msgpack")]
    print(json.dumps({
        "stored": repr([bodies.body_of(module.value), encoded]),
        "is masked": getattr(bodies, "mask_dataclasses", lambda value: value)(module.value) is not module.value,
        "saved": repr(transfer.saved),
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


class StoredFormTests(SynchronousTestCase):
    def test_bytes_are_the_same_and_the_releases_rooms_are_restored(self):
        require("history")
        sources = generate_sources()
        old = run_in(sources_of(RELEASES[-1]), sources)
        new = run_in(ROOT, sources, old)

        for before, after in zip(old, new, strict=True):
            if not after["is masked"]:  # The last release ignored the serializers of pydantic's dataclasses.
                self.assertEqual(after["stored"], before["stored"])
        self.assertEqual(column(new, "saved"), column(old, "saved"))
        self.assertEqual(column(new, "foreign room"), column(old, "own room"))
        self.assertEqual(column(new, "own room"), column(old, "own room"))
