"""Checks an installation of relay that has the oldest declared versions of its dependencies.

``bin/lowest`` creates the installation and runs this file as a script. The ``test`` extra is not installed there.
"""

import asyncio
import importlib
import json
import pkgutil
import subprocess
import sys
import tempfile
import tomllib
from importlib.metadata import version
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

import relay
from relay.client.aio import connect
from relay.util.ports import free_port

TIMEOUT_S = 120
SCRIPTS = Path(sys.executable).parent
PYDANTIC_MODULES = (
    "relay.app.pydantic_schemas",
    "relay.wire.typed.costly_shapes",
    "relay.wire.typed.pydantic_bytes",
    "relay.wire.typed.pydantic_large_bodies",
)
"""These are loaded only for an application that has brought pydantic. All others must work without it."""


def wrong_bounds(pyproject):
    """Yield a message for each dependency whose installed version is not its declared lower bound."""
    project = tomllib.loads(pyproject.read_text("utf-8"))["project"]
    extras = [line for name, lines in project["optional-dependencies"].items() if name != "test" for line in lines]
    for requirement in map(Requirement, project["dependencies"] + extras):
        if requirement.marker is not None and not requirement.marker.evaluate():
            continue
        installed = version(requirement.name)
        bounds = [Version(each.version) for each in requirement.specifier if each.operator == ">="]
        if bounds != [Version(installed)]:
            yield f"{requirement}: the oldest version that can be installed is {installed}; make that the lower bound"


def import_all_modules():
    """Import every installed module of relay except the tests, and return how many there are."""
    names = [module.name for module in pkgutil.walk_packages(relay.__path__, "relay.")]
    names = [name for name in names if not name.startswith("relay.test.") and name not in PYDANTIC_MODULES]
    for name in names:
        if not name.endswith(".__main__"):
            importlib.import_module(name)
    return len(names)


async def pass_message(port):
    """Publish over WebSocket and return what a subscriber receives over TCP."""
    async with (
        await connect(f"tcp://127.0.0.1:{port}", user="ann", keep_trying=True) as subscriber,
        await connect(f"ws://127.0.0.1:{port}/ws", user="bob") as publisher,
    ):
        events = await subscriber.subscribe("lobby")
        await publisher.publish("lobby", "hello")
        return (await anext(aiter(events))).value


def check_node(directory):
    """Start a node, pass a message through it, and stop it."""
    port = free_port()
    address = f"tcp:{port}:interface=127.0.0.1"
    listener = {"name": "web", "address": address, "protocols": ["http", "websocket", "relay"]}
    config = {"listeners": [listener], "timing": {"drain_s": 0.2, "unready_s": 0}}
    (directory / "relay.json").write_text(json.dumps(config))
    subprocess.run([SCRIPTS / "relay", "config", "check", "relay.json"], cwd=directory, check=True, timeout=TIMEOUT_S)
    node = subprocess.Popen([SCRIPTS / "twistd", "--nodaemon", "relay", "--config=relay.json"], cwd=directory)
    try:
        received = asyncio.run(asyncio.wait_for(pass_message(port), TIMEOUT_S))
        node.terminate()
        status = node.wait(TIMEOUT_S)
    finally:
        node.kill()
    if (received, status) != ("hello", 0):
        sys.exit(f"expected the message 'hello' and exit status 0, but got {received!r} and {status}")


def main():
    if problems := list(wrong_bounds(Path(sys.argv[1]))):
        sys.exit("\n".join(problems))
    modules = import_all_modules()
    with tempfile.TemporaryDirectory() as directory:
        check_node(Path(directory))
    print(f"with the lowest declared versions, {modules} modules were imported and a node delivered a message")


if __name__ == "__main__":
    main()
