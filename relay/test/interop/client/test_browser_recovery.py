"""Tests for history recovery in ``relay.js``, including a page that stays offline until its session expires.

``python -m relay.test.interop.client.test_browser_recovery`` runs the full outage: one minute and 500 messages. The
test uses a shorter outage that exceeds the session's lifetime by the same proportion.
"""

from __future__ import annotations

import sys
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import Client, connect
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.browsers import Loop, Tab
from relay.test.support.servers.node_process import NodeProcess, running

SCRIPT = JS / "browser_recovery.js"
SCRIPT_S = 60
AWAY_S = 3.0
WINDOW_S = 0.5
AWAY_S_LONG = 60.0
MESSAGES = 500


class RecoveryTests(SynchronousTestCase):
    def setUp(self):
        require("chromium")

    def test_module_recovers_history(self):
        config: dict[str, Any] = {
            "channels": [{"pattern": "mem.**", "history": {"messages_max": 50}}],
            "history": {"page_messages_max": 7},
            "timing": {"resume_window_s": 0.2},
        }
        with running(config) as node:
            tab = Tab()
            self.addCleanup(tab.close)
            tab.driver.get(node.page)
            tab.driver.set_script_timeout(SCRIPT_S)
            self.assertEqual(tab.driver.execute_async_script(SCRIPT.read_text("utf-8")), "all well")

    def test_offline_page_recovers_all_messages(self):
        """The outage is longer than the resume window."""
        displayed, expected = run_outage(AWAY_S, WINDOW_S)
        self.assertEqual(displayed, expected)


def run_outage(away_s: float, window_s: float | None) -> tuple[list[str], list[str]]:
    """Take the page offline while 500 messages are published. Return the texts that it shows, and those expected.

    ``window_s`` is the node's resume window, or None for the default.
    """
    loop = Loop()
    node = NodeProcess({} if window_s is None else {"timing": {"resume_window_s": window_s}}).start()
    network = BadNetwork(("127.0.0.1", node.web))
    loop.run(network.start())
    tab = Tab()
    try:
        tab.sign_in(f"http://127.0.0.1:{network.port}/", "ann")
        loop.run(publish_to_lobby(node.tcp, ["before"]))
        tab.wait(lambda: "before" in tab.messages())
        loop.begin(network.away(away_s))
        tab.wait(lambda: "lost" in tab.one("#status").text)
        meanwhile = [f"meanwhile {number}" for number in range(MESSAGES)]
        loop.run(publish_to_lobby(node.tcp, meanwhile))
        tab.wait(lambda: "connected" in tab.one("#status").text, away_s + 2 * browsers.WAIT_S)
        loop.run(publish_to_lobby(node.tcp, ["after"]))
        tab.wait(lambda: "after" in tab.messages())
        notes = tab.texts("#messages li.note .text")
        assert "reconnected with a new session" in notes, notes
        assert "nothing was missed" in notes, notes
        return tab.messages(), ["before", *meanwhile, "after"]
    finally:
        tab.close()
        loop.run(network.stop())
        node.close()
        loop.close()


async def publish_to_lobby(url: str, texts: list[str]) -> None:
    client: Client = await connect(url, user="py")
    async with client:
        for text in texts:
            await client.publish("lobby", {"text": text})


if __name__ == "__main__":
    shown, wanted = run_outage(AWAY_S_LONG, None)
    print(f"offline {AWAY_S_LONG:.0f} s, {MESSAGES} messages meanwhile: {len(shown)} shown of {len(wanted)},", end=" ")
    print("in order, once" if shown == wanted else "WRONG")
    sys.exit(shown != wanted)
