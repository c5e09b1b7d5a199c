"""Checks that third-party clients interoperate with relay's own client through a node.

    python -m relay.test.interop clients                prints a table; exit status 1 if any check fails

To add a client, add a row for a program that runs its checks and prints "ok" as its last line.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Final

import attrs
import jwt

from relay.test.interop.run import build
from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import JS
from relay.test.support.requirements import missing, require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.test.tools.check_vectors import BROWSER_MODULE

AUTH: Final = {
    "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
    "order": ["static", "jwt", "anonymous"],
    "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
}
PROGRAM_S: Final = 120
LINES_SHOWN: Final = 12

Command = list[str]


@attrs.frozen
class Row:
    """One client over one transport. It is skipped unless the programs in ``needs`` are installed."""

    client: str
    transport: str
    behaviours: str
    command: Callable[[NodeProcess], Command]
    needs: tuple[str, ...] = ()


def ticket() -> str:
    return jwt.encode({"sub": "joe"}, jwt.Key.load(SECRET, "HS256"))


def script(
    name: str, packages: dict[str, str], *more: Callable[[NodeProcess], str]
) -> Callable[[NodeProcess], Command]:
    """Return a function that builds the command line of a Node.js script."""
    return lambda node: [
        "node",
        str(JS / name),
        str(npm.packages(packages)),
        str(BROWSER_MODULE.parent),
        node.websocket,
        ticket(),
        *(argument(node) for argument in more),
    ]


def centrifuge_js(transport: str) -> Callable[[NodeProcess], Command]:
    return script("centrifuge_node.mjs", npm.CENTRIFUGE, lambda node: SECRET, lambda node: transport)


def paho(address: Callable[[NodeProcess], str]) -> Callable[[NodeProcess], Command]:
    return lambda node: [sys.executable, "-m", "relay.test.interop.peers.mqtt_paho", node.tcp, ticket(), address(node)]


def autobahn(address: Callable[[NodeProcess], str]) -> Callable[[NodeProcess], Command]:
    return lambda node: [
        sys.executable,
        "-m",
        "relay.test.interop.peers.wamp_python",
        node.tcp,
        ticket(),
        address(node),
    ]


def centrifuge_python(node: NodeProcess) -> Command:
    module = "relay.test.interop.peers.centrifuge_python"
    return [sys.executable, "-m", module, node.tcp, centrifuge_url(node), ticket(), "json", "protobuf"]


def centrifuge_go(node: NodeProcess) -> Command:
    program = build(require("go"), "centrifuge")
    return [str(program), centrifuge_url(node), f"127.0.0.1:{node.stream}", ticket()]


def centrifuge_url(node: NodeProcess) -> str:
    return f"ws://127.0.0.1:{node.web}/connection/websocket"


def mosquitto(node: NodeProcess) -> Command:
    return [sys.executable, "-m", "relay.test.interop.peers.mqtt_mosquitto", str(node.stream)]


NODE: Final = ("node", "npm")
EVENTS: Final = "events, calls, errors, progress, cancel, tickets"
RECOVERY: Final = "events, recovery, history, presence, calls"
MESSAGES: Final = "QoS 0, 1, 2; bursts, sessions, wills, tokens, properties; 3.1.1 and 5"
ROWS: Final = (
    Row("autobahn-js", "WebSocket", EVENTS, script("wamp_node.mjs", npm.AUTOBAHN, lambda node: str(node.stream)), NODE),
    Row("wampy.js", "WebSocket", "events, calls, tickets; each form", script("wamp_wampy.mjs", npm.WAMPY), NODE),
    Row("autobahn-python", "WebSocket", EVENTS, autobahn(lambda node: node.websocket)),
    Row("autobahn-python", "RawSocket", EVENTS, autobahn(lambda node: f"{node.tcp.replace('tcp:', 'rs:')}#cbor")),
    Row("paho-mqtt", "TCP", MESSAGES, paho(lambda node: f"tcp:{node.stream}")),
    Row("paho-mqtt", "WebSocket", "likewise, 5", paho(lambda node: f"ws:{node.web}")),
    Row(
        "mqtt.js",
        "TCP",
        "QoS 0, 1, 2; tokens, aliases, identifiers; 3.1.1 and 5",
        script("mqtt_node.mjs", npm.MQTT, lambda node: f"mqtt://127.0.0.1:{node.stream}"),
        NODE,
    ),
    Row(
        "mqtt.js",
        "WebSocket",
        "likewise",
        script("mqtt_node.mjs", npm.MQTT, lambda node: f"ws://127.0.0.1:{node.web}/mqtt"),
        NODE,
    ),
    Row("mosquitto_pub, _sub", "TCP", "QoS 0, 1, 2; 3.1, 3.1.1 and 5", mosquitto, ("mosquitto-clients",)),
    Row("centrifuge-js", "WebSocket", f"{RECOVERY}, tokens", centrifuge_js("websocket"), NODE),
    Row("centrifuge-js", "HTTP streaming", "likewise", centrifuge_js("http_stream"), NODE),
    Row("centrifuge-js", "server-sent events", "likewise", centrifuge_js("sse"), NODE),
    Row("centrifuge-python", "WebSocket", f"{RECOVERY}; JSON and protobuf", centrifuge_python),
    Row("centrifuge-go", "WebSocket", f"{RECOVERY}; JSON and protobuf", centrifuge_go, ("go",)),
)


def run_row(row: Row, node: NodeProcess) -> str:
    """Run a row's program. Return "" if it passed, and otherwise its last lines of output."""
    try:
        result = subprocess.run(row.command(node), capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
    except subprocess.TimeoutExpired:
        return f"not done after {PROGRAM_S} s"
    lines = result.stdout.strip().splitlines()
    return "" if lines[-1:] == ["ok"] else "\n".join([*lines, *result.stderr.strip().splitlines()][-LINES_SHOWN:])


def outcomes() -> Iterator[tuple[Row, str]]:
    """Yield each row with its problem, or with "" if it passed."""
    node = NodeProcess({"auth": AUTH, "channels": [{"pattern": "kept.**", "history": {}}]})
    node.config["listeners"][0]["centrifuge"] = {"delta": ["delta.**"]}
    try:
        node.start()
        for row in ROWS:
            reason = missing(*row.needs)
            yield row, f"not run: {reason}" if reason else run_row(row, node)
    finally:
        node.close()


def table() -> int:
    """Print the results, and return the exit status."""
    wrong = 0
    print(f"{'client':20} {'transport':10} {'tried':72} right")
    for row, problem in outcomes():
        print(f"{row.client:20} {row.transport:10} {row.behaviours:72} {'NO' if problem else 'yes'}", flush=True)
        if problem:
            print(problem)
            wrong += 1
    print(f"{len(ROWS)} rows, {wrong} not right")
    return 1 if wrong else 0
