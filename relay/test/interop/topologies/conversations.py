"""Conversations between Python and Chromium clients, in which both sides send consecutive numbers."""

import asyncio
import dataclasses
import itertools

from relay.client.options import ClientOptions, DirectSettings
from relay.test.interop.topologies.endpoints import HOST, new_user, token_for
from relay.test.support.paths import JS
from relay.test.support.polling import until
from relay.test.support.servers.browsers import Tab

INTERVAL_S = 0.1
TIMEOUT_S = 90
PAIRINGS = (
    ("python", "python"),
    ("python", "chromium"),
    ("chromium", "python"),
    ("chromium", "chromium"),
    ("python-direct", "python-direct"),
)
"""The kinds of caller and callee. Only the last pair may open a direct path."""


@dataclasses.dataclass
class Counts:
    """One side's results. ``ended`` is "" while the conversation is open, and then "closed" or the error."""

    sent: int = 0
    received: int = 0
    misplaced: int = 0
    reconnects: int = 0
    ended: str = ""


class PythonPeer:
    def __init__(self):
        self.counts = Counts()
        self.is_sending = True

    async def connect(self, endpoint, user, *, attempts):
        options = ClientOptions(direct=DirectSettings(attempts=attempts))
        self.client = await endpoint.client(user, options=options, on_state=self._count_connection)
        self.counts.reconnects = 0
        self.client.on_direct(self.start)

    def start(self, direct):
        self.direct = direct
        direct.on_push("number", self._receive)
        self._task = asyncio.create_task(self._send_numbers())

    async def _send_numbers(self):
        while self.is_sending and not self.direct.paths.over:
            self.direct.tell("number", self.counts.sent)
            self.counts.sent += 1
            await asyncio.sleep(INTERVAL_S)
        self.counts.ended = str(await self.direct.wait_closed() or "closed")

    def _receive(self, event):
        self.counts.misplaced += event.value != self.counts.received
        self.counts.received += 1

    def _count_connection(self, change):
        self.counts.reconnects += change.state == "ready"


class Conversations:
    """Runs conversations whose clients all connect to ``endpoint``. ``pairs`` has the users of each."""

    def __init__(self, endpoint):
        self.pairs = []
        self.python_peers = {}
        self._endpoint = endpoint

    async def start_browser(self):
        self._tab = await asyncio.to_thread(Tab)
        self._endpoint.cleanup.push_async_callback(asyncio.to_thread, self._tab.close)
        self._tab.driver.set_script_timeout(TIMEOUT_S)
        await asyncio.to_thread(self._tab.driver.get, f"http://{HOST}:{self._endpoint.port}/healthz")
        await self.run_in_browser((JS / "conversations.js").read_text())

    async def run_in_browser(self, script):
        return await asyncio.to_thread(self._tab.driver.execute_script, f"return (async () => {{\n{script}\n}})()")

    async def open_mixed(self, count):
        for caller_kind, callee_kind in itertools.islice(itertools.cycle(PAIRINGS), count):
            await self.open(caller_kind, callee_kind)

    async def open(self, caller_kind, callee_kind):
        caller = await self._add_peer(caller_kind)
        callee = await self._add_peer(callee_kind)
        if caller_kind == "chromium":
            await self.run_in_browser(f"peers.{caller}.start(await peers.{caller}.client.direct({callee!r}))")
        else:
            peer = self.python_peers[caller]
            peer.start(await peer.client.direct(callee))
        self.pairs.append((caller, callee))
        return caller, callee

    async def counts_by_user(self):
        in_browser = await self.run_in_browser("return Object.keys(peers).map((user) => [user, peers[user].counts])")
        counts = {user: Counts(**fields) for user, fields in in_browser}
        return counts | {user: dataclasses.replace(peer.counts) for user, peer in self.python_peers.items()}

    async def wait_for_delivery(self):
        """Wait until everything that has been sent so far has arrived, except in conversations that have ended."""
        before = await self.counts_by_user()
        directions = [*self.pairs, *((callee, caller) for caller, callee in self.pairs)]

        async def has_arrived():
            now = await self.counts_by_user()
            return all(now[to].ended or now[to].received >= before[sender].sent for sender, to in directions)

        await until(has_arrived, "the messages to arrive", timeout_s=TIMEOUT_S, interval_s=0.2)

    async def finish(self):
        """Stop sending, and return the totals."""
        await self.run_in_browser("for (const peer of Object.values(peers)) clearInterval(peer.timer)")
        for peer in self.python_peers.values():
            peer.is_sending = False
        await self.wait_for_delivery()

        sides = (await self.counts_by_user()).values()
        return {
            "sent": sum(side.sent for side in sides),
            "lost": sum(side.sent - side.received for side in sides),
            "misplaced": sum(side.misplaced for side in sides),
            "reconnects": sum(side.reconnects for side in sides),
            "ended": [side.ended for side in sides if side.ended],
        }

    async def _add_peer(self, kind):
        user = new_user()
        if kind == "chromium":
            await self.run_in_browser(f"await addPeer({user!r}, {token_for(user)!r}, {INTERVAL_S * 1000})")
        else:
            peer = self.python_peers[user] = PythonPeer()
            await peer.connect(self._endpoint, user, attempts=kind == "python-direct")
        return user
