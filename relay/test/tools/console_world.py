"""Runs a node with a simulated shop (orders and couriers), for the console's tests and screenshots.

    python -m relay.test.tools.console_world FOLDER SECONDS [PAGE …]

After the clients have run for SECONDS, the command takes screenshots of each page at three widths, in light and dark
mode.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import random
import socket
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from relay.admin.auth import hash_of
from relay.test.support.servers.browsers import WAIT_S, Tab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS

BOSS: Final = "relay_of-somebody-who-may-everything"
TOKEN_SECRET: Final = "a secret of 32 bytes or somewhat more"
VIEWER: Final = "relay_of-somebody-who-may-look-only"
CONFIG: Final = {
    "api": {
        "keys": [
            {"name": "ops", "role": "admin", "hash": hash_of(BOSS), "realm": ""},
            {"name": "viewer", "role": "read", "hash": hash_of(VIEWER)},
        ]
    },
    "channels": [{"pattern": "orders.*", "history": {"kind": "memory"}, "timestamp": True}],
    "auth": {
        "jwt": [
            {
                "name": "shop",
                "algorithms": ["HS256"],
                "secret": TOKEN_SECRET,
                "permissions": ALL_PERMISSIONS,
            }
        ],
        "allow_anonymous": True,
        "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
    },
}
PAGES: Final = (
    "overview",
    "sessions",
    "users",
    "channels",
    "procedures",
    "queues",
    "rooms",
    "webhooks",
    "bridges",
    "application",
    "cluster",
    "network",
    "trace?channel=orders.*",
    "try",
    "tokens",
    "api",
    "refusals",
    "log",
    "maintenance",
    "settings",
)
LISTS: Final = ("sessions", "users", "channels", "procedures", "queues", "trace")
NAMES: Final = ("ann", "bob", "chen", "dora", "emil", "שרה לוי", "محمد", "łukasz", "zoë", "olga")
WIDTHS: Final = (1366, 768, 390)
HEIGHT: Final = 900


class Talker:
    """A blocking client for the JSON lines protocol, which makes one request at a time."""

    def __init__(self, port: int, user: str = "", device: str = "") -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), WAIT_S)
        self._lines = self._socket.makefile("rb")
        self._seq = 0
        self.tell(kind="hello", body={"user": user, "device": device} if user else {})
        self.hear("welcome")

    def tell(self, **frame: Any) -> None:
        """Send a frame without waiting for a response."""
        self._socket.sendall(json.dumps(frame).encode() + b"\n")

    def ask(self, **frame: Any) -> dict[str, Any]:
        """Send a request and return its response, discarding any frames before it."""
        self._seq += 1
        self.tell(seq=self._seq, **frame)
        while (found := self._read()).get("seq") != self._seq or found["kind"] not in ("reply", "error"):
            pass
        return found

    def hear(self, kind: str) -> dict[str, Any]:
        """Return the next frame of this kind, discarding others."""
        while (found := self._read())["kind"] != kind:
            pass
        return found

    def _read(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self._lines.readline())
        return found

    def close(self) -> None:
        """Close the connection without sending a goodbye."""
        self._lines.close()  # the file also holds the socket open
        self._socket.close()


def operate(node: NodeProcess, name: str, request: dict[str, Any], key: str = BOSS) -> Any:
    """Call an operation of the HTTP API, and return its response."""
    asked = urllib.request.Request(
        f"{node.page}api/v1/{name}",
        json.dumps(request).encode(),
        {"Authorization": f"Bearer {key}", "Content-Type": "application/json"},
    )
    with urllib.request.urlopen(asked, timeout=WAIT_S) as answer:
        return json.load(answer)


def sign_in(tab: Tab, node: NodeProcess, page: str, key: str = BOSS) -> None:
    """Open a page of the console, and sign in with an API key."""
    tab.driver.get(f"{node.page}console#/{page}")
    tab.driver.execute_script("localStorage.clear()")
    tab.driver.refresh()
    tab.wait(lambda: tab.texts("h1") == ["relay console"])
    tab.one("#key").send_keys(key)
    tab.one("form button").click()
    tab.wait(lambda: bool(tab.texts("main.page h1")))


class Shop:
    """Simulates a shop: orders are published and enqueued, a courier consumes them, and a till quotes prices."""

    def __init__(self, node: NodeProcess, clients: int) -> None:
        self._node = node
        self._ended = threading.Event()
        self._idle = [self._client(number) for number in range(clients)]
        self._threads = [
            threading.Thread(target=self._run, args=(work,), daemon=True)
            for work in (self._orders, self._orders, self._courier, self._prices, self._strangers, self._alive)
        ]
        for each in self._threads:
            each.start()

    def _client(self, number: int) -> Talker:
        name = NAMES[number % len(NAMES)]
        user = f"{name}.{number}" if number >= len(NAMES) else name
        client = Talker(self._node.stream, user, ("phone", "scanner", "till")[number % 3])
        for channel in (f"orders.{number % 40}", f"shop.{number % 7}"):
            client.tell(kind="subscribe", name=channel)
        return client

    def _run(self, work: Callable[[], None]) -> None:
        with contextlib.suppress(OSError, ValueError, KeyError):
            work()

    def _orders(self) -> None:
        shop = Talker(self._node.stream, "shop", "server")
        chance = random.Random(7)
        for number in itertools.count(4711):
            if self._ended.wait(chance.random() * 0.02 * (1.3 + math.sin(time.monotonic() / 20))):
                return
            item, cents = chance.choice(("tea", "bread", "ink")), chance.randrange(100, 9000)
            order = {"order": number, "item": item, "cents": cents}
            shop.ask(kind="publish", name=f"orders.{number % 40}", body=order)
            if number % 5 == 0:
                shop.ask(kind="push", name="deliver", queue="parcels", body=order)
            if number % 11 == 0:
                shop.ask(kind="pull", name="price.of", body={"item": "tea"})
            if number % 97 == 0:
                shop.tell(kind="publish", name="$internal", body=order)

    def _courier(self) -> None:
        courier = Talker(self._node.stream, "courier", "van 3")
        courier.tell(kind="consume", name="parcels", credits=4)
        for number in itertools.count():
            parcel = courier.hear("push")
            if self._ended.wait(0.05):
                return
            frame = {"name": "parcels", "offset": parcel["offset"]}
            if number % 23 == 0:
                courier.tell(kind="nack", body={"dead": True, "reason": "nobody at this address"}, **frame)
            else:
                courier.tell(kind="ack", **frame)

    def _prices(self) -> None:
        till = Talker(self._node.stream, "till", "prices")
        till.tell(kind="register", name="price.of")
        while not self._ended.is_set():
            asked = till.hear("pull")
            till.tell(kind="reply", seq=asked["seq"], body={"cents": 250})

    def _alive(self) -> None:
        """Ping from each idle client in turn, so that the node does not close it for inactivity."""
        for each in itertools.cycle(self._idle):
            if self._ended.wait(10 / len(self._idle)):
                return
            each.tell(kind="ping")

    def _strangers(self) -> None:
        """Keep logging in with an invalid token, so that the console has rejections to show."""
        while not self._ended.wait(2.0):
            with socket.create_connection(("127.0.0.1", self._node.stream), WAIT_S) as stranger:
                stranger.sendall(b'{"kind":"hello","body":{"token":"an.old.token"}}\n')
                stranger.recv(4096)

    def close(self) -> None:
        """Stop the traffic, and disconnect the idle clients."""
        self._ended.set()
        for each in self._idle:
            each.close()


def main(folder: Path, seconds: float, pages: Sequence[str]) -> None:
    """Run the shop for ``seconds``, and save screenshots of ``pages`` in ``folder``."""
    folder.mkdir(parents=True, exist_ok=True)
    node = NodeProcess(CONFIG)
    tab = Tab()
    try:
        node.start()
        shop = Shop(node, 400)
        time.sleep(seconds)
        sign_in(tab, node, "overview")
        for theme in ("light", "dark"):
            tab.driver.execute_script("localStorage.setItem('relay-console-theme', arguments[0])", theme)
            for width in WIDTHS if theme == "light" else WIDTHS[::2]:
                tab.resize(width, HEIGHT)
                tab.driver.refresh()
                for page in pages:
                    tab.driver.get(f"{node.page}console#/{page}")
                    time.sleep(0.7)
                    name = page.partition("?")[0]
                    if name in LISTS and width != WIDTHS[1]:
                        tab.driver.save_screenshot(str(folder / f"{theme}-{width}-{name}.png"))
                        first = ".ways summary" if name == "trace" else ".sheet tbody a"
                        tab.driver.execute_script("document.querySelector(arguments[0])?.click()", first)
                        name += "-open"
                        time.sleep(0.7)
                    tab.driver.save_screenshot(str(folder / f"{theme}-{width}-{name}.png"))
        for complaint in tab.complaints():
            print(complaint)
        shop.close()
    finally:
        tab.close()
        node.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3:] or PAGES)
