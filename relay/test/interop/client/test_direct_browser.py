"""Tests that browsers behind NATs exchange messages reliably: directly, through TURN, and with Python clients."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import Client, connect
from relay.client.direct.conversation import Direct
from relay.errors import RelayError
from relay.test.campaigns.nat_matrix import until
from relay.test.support.faults.nat_lab import CUT, Lab
from relay.test.support.paths import EXAMPLES, JS
from relay.test.support.requirements import require
from relay.test.support.servers import browsers

PAGE = JS / "direct.html"
WAIT_S = 90.0
EXAMPLE = EXAMPLES / "video_call.html"


class BrowserCase(SynchronousTestCase):
    """Ann and Bob each have a browser, behind NATs of the kinds in ``homes``."""

    homes = "port", "port"

    def setUp(self):
        require("chromium", "namespaces")
        self.stack = ExitStack()
        self.addCleanup(self.stack.close)
        self.lab = lab = Lab()
        self.stack.callback(lab.close)
        for number, kind in enumerate(self.homes, 2):
            lab.home(number, kind)
        self.folder = Path(tempfile.mkdtemp(prefix="relay-direct-"))
        self.stack.callback(shutil.rmtree, self.folder, ignore_errors=True)
        for page in (PAGE, EXAMPLE):
            shutil.copy(page, self.folder)
        self.pages = f"http://{lab.address}:8081"
        self.spawn(lab.at_node([sys.executable, "-m", "http.server", "8081", "--directory", str(self.folder)]))
        web = {"address": "tcp:8080", "protocols": ["http", "websocket"], "websocket": {"origins": [self.pages]}}
        self.node = lab.start_node(self.stack, web)
        self.loop = browsers.Loop()
        self.addCleanup(self.loop.close)
        self.client: Client = self.loop.run(connect(f"unix:{self.node.socket}", user="test"))
        self.addCleanup(lambda: self.loop.run(self.client.close()))
        for number, user in ((2, "ann"), (3, "bob")):
            self.start_browser(number, user)
        self.until("both pages are there", lambda: [self.call_page(user, "state") for user in ("ann", "bob")])

    def spawn(self, argv: list[str]) -> None:
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

    def start_browser(self, home: int, user: str) -> None:
        url = f"{self.pages}/{PAGE.name}?{self.lab.address}:8080#{user}"
        options = [
            "--headless",
            "--disable-gpu",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-quic",
            "--disable-component-update",
            "--disable-sync",
            f"--user-data-dir={self.folder}/{user}",
            "--use-fake-device-for-media-stream=fps=5",
            "--use-fake-ui-for-media-stream",
            "--mute-audio",
            f"--unsafely-treat-insecure-origin-as-secure={self.pages}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        browser = require("chromium")
        self.spawn(self.lab.at_home(home, [browser, *options, "--remote-debugging-port=0", url]))

    def call_page(self, user: str, *what: Any) -> Any:
        return self.loop.run(self.client.pull(f"page.{user}", list(what))).value

    def until(self, what: str, condition: Callable[[], Any]) -> None:
        """Wait until ``condition()`` is true, retrying after client errors."""
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                if condition():
                    return
            except RelayError as error:
                what = f"{what} ({error})"[:400]
            time.sleep(0.05)
            if time.monotonic() > deadline:
                states = [self.call_page(user, "state") for user in ("ann", "bob")]
                self.fail(f"not in time: {what}; {states}\n{self.node.log[-3000:]}")

    def paths(self) -> list[str]:
        return [self.call_page(user, "state")["path"] for user in ("ann", "bob")]

    def reported_paths(self, user: str) -> list[tuple[str, str]]:
        """Return the path and the reason of each of the user's conversations, as the console shows them."""
        page = self.loop.run(self.client.call("$admin.direct.list", {"search": user})).value
        return [(row["path"], row["reason"]) for row in page["conversations"]]


class DirectBrowserTests(BrowserCase):
    """Both NATs preserve ports, as most home routers do."""

    def test_direct_path_falls_back_and_recovers(self):
        self.call_page("ann", "call", "bob")
        self.call_page("ann", "burst", 1, 2000, 10)
        self.call_page("bob", "burst", 1, 2000, 10)
        self.assertEqual(self.call_page("ann", "ask", 21), 42)
        self.until("both send directly", lambda: self.paths() == ["direct", "direct"])
        self.until("the node knows", lambda: self.reported_paths("ann") == [("direct", "WebRTC succeeded")])
        self.lab.nft(2, CUT)
        self.until("both are back on the node", lambda: self.paths() == ["node", "node"])
        self.until("the node knows", lambda: [path for path, _ in self.reported_paths("ann")] == ["node"])
        self.assertEqual(self.call_page("bob", "ask", 4), 8)
        self.call_page("ann", "burst", 2001, 4000, 10)
        self.lab.nft(2, "delete table ip cut")
        self.until("both send directly again", lambda: self.paths() == ["direct", "direct"])
        self.until("bob has all", lambda: self.call_page("bob", "state")["got"] == 4000)
        self.until("ann has all", lambda: self.call_page("ann", "state")["got"] == 2000)
        for user in ("ann", "bob"):
            state = self.call_page(user, "state")
            self.assertEqual((state["wrong"], state["failed"]), (-1, ""))
        self.call_page("ann", "close")
        self.until("bob hears of the end", lambda: self.call_page("bob", "state")["paths"][-1].startswith("closed"))


class TurnRelayTests(BrowserCase):
    """Ann's NAT uses random ports, so her browser can reach Bob's only through TURN."""

    homes = "sym", "port"

    def test_python_and_browser_calls_work(self):
        """A Python client calls a browser and is called by one. Then the video call example runs."""
        self.lab.home(4, "port")
        host = self.stack.enter_context(self.lab.host(4))
        for calling in (True, False):
            host.run(self.check_python_conversation("bob" if calling else "ann", calling))
        for user in ("ann", "bob"):
            self.call_page(user, "example", f"{user}-video")
        self.until("ready", lambda: all(self.call_page(user, "seen").get("said") == "Ready" for user in ("ann", "bob")))
        self.call_page("bob", "ring")
        self.call_page("ann", "ring", "bob-video")
        self.until("both see a picture", lambda: all(self.call_page(user, "seen")["width"] for user in ("ann", "bob")))
        self.until("the node knows", lambda: [path for path, _ in self.reported_paths("ann-video")] == ["turn"])

    async def check_python_conversation(self, user: str, calling: bool) -> None:
        """Exchange numbers while the data channel opens, and then a message that is too large for it."""
        received: list[int] = []
        conversations: list[Direct] = []

        def take(direct: Direct) -> None:
            direct.on_push("n", lambda event: received.append(event.value))
            direct.register("double", lambda pull: 2 * pull.value)
            conversations.append(direct)

        async with await connect(self.lab.url, user="python") as client:
            client.on_direct(take)
            if calling:
                take(await client.direct(user))
            else:
                await client.pull(f"page.{user}", ["call", "python"])
            await until(lambda: conversations, "the call")
            direct = conversations[0]
            sent = 0
            await client.pull(f"page.{user}", ["burst", 1, 300, 1])
            deadline = time.monotonic() + WAIT_S
            while direct.path != "direct" and time.monotonic() < deadline:
                await direct.push("n", sent := sent + 1)
                await asyncio.sleep(0.02)
            self.assertEqual([attempt.method for attempt in direct.attempts if attempt.opened][:1], ["webrtc"])
            direct.tell("other", bytes(range(256)) * 400)
            await direct.push("n", sent + 1)
            self.assertEqual((await direct.pull("double", 4)).value, 8)
            self.assertEqual((await client.pull(f"page.{user}", ["ask", "21"])).value, "2121")
            await until(lambda: len(received) == 300, "all of the browser's")
            state = (await client.pull(f"page.{user}", ["state"])).value
            self.assertEqual(received, list(range(1, 301)))
            self.assertEqual(state["got"], sent + 1)
            self.assertEqual(state["wrong"], -1)
