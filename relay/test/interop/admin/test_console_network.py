"""Tests for the console's Network page, in Chromium."""

from contextlib import AsyncExitStack

from twisted.trial.unittest import SynchronousTestCase

from relay.bench.turn import TurnClient
from relay.client.aio import connect
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.test.support.accessibility import violations
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import DESKTOP, PHONE, Loop, Tab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import CONFIG, Talker, sign_in
from relay.util.ports import free_port

HOST = "127.0.0.1"
MARKUP = "<img src=x onerror=alert(1)> שרה"
ROWS_PER_PAGE = 20


class NetworkPageTests(SynchronousTestCase):
    def setUp(self):
        require("chromium", "npm")
        self.stun_port = free_port()
        settings = {
            "timing": {"heartbeat_s": 600},  # The clients do not answer pings.
            "direct": {"turn": {"addresses": [HOST], "allow": [HOST], "allocations_max": 10}},
            "tunnels": {"interface": HOST, "quota": {"ports": [free_port()]}},
        }
        self.node = NodeProcess(CONFIG | settings)
        self.addCleanup(self.node.close)
        stun = {"name": "stun", "address": f"udp:{HOST}:{self.stun_port}", "transport": "stun"}
        self.node.config["listeners"].append(stun)
        self.node.start()
        self.tab = Tab()
        self.addCleanup(self.tab.close)

    def connect(self, user):
        client = Talker(self.node.stream, user)
        self.addCleanup(client.close)
        return client

    def open_conversation(self, caller_name, callee_name):
        """Set up a call between clients that report no path, and return the caller with the call's ID."""
        caller = self.connect(caller_name)
        callee = self.connect(callee_name)
        caller.tell(kind="pull", seq=100, name="$direct.call", body={"user": callee_name})
        callee.tell(kind="reply", seq=callee.hear("pull")["seq"])
        return caller, caller.hear("reply")["body"]["call"]

    def allocate(self, client):
        login = client.ask(kind="pull", name="$turn.credentials")["body"]
        turn = TurnClient((HOST, self.stun_port), login["username"], login["credential"])
        self.addCleanup(turn.socket.close)
        turn.join(turn.socket.getsockname())

    def open_tunnel(self):
        resources = AsyncExitStack()

        async def expose():
            client = await resources.enter_async_context(await connect(self.node.tcp, user="laptop"))
            tunnels = await resources.enter_async_context(Tunnels(client))
            await tunnels.expose(Exposure(kind="tcp", name="web", target=f"{HOST}:{self.node.web}"))

        loop = Loop()
        self.addCleanup(loop.close)
        self.addCleanup(lambda: loop.run(resources.aclose()))
        loop.run(expose())

    def wait_for(self, part, css, expected):
        self.tab.wait(lambda: [text.strip() for text in self.tab.texts(f"[data-part={part}] {css}")] == expected)

    def click(self, css):
        self.tab.driver.execute_script("document.querySelector(arguments[0]).click()", css)

    def test_operator_pages_searches_and_closes_a_tunnel(self):
        """The steps share one test, because starting a browser for each would be slow."""
        tab = self.tab
        for number in range(ROWS_PER_PAGE):
            self.open_conversation(f"caller{number}", f"callee{number}")
        ann, call = self.open_conversation("ann", "bob")
        ann.ask(kind="pull", name="$direct.path", body={"call": call, "path": "turn", "reason": MARKUP})
        self.allocate(ann)
        self.open_tunnel()

        sign_in(tab, self.node, "network")
        self.wait_for("allocations", "[data-title=Owner]", ["ann"])
        self.wait_for("tunnels", "[data-title=Owner]", ["laptop"])
        self.assertIn(f"tcp://{HOST}:", tab.texts("[data-part=tunnels] .route")[0])
        self.assertEqual(len(tab.texts("[data-part=conversations] tbody tr")), ROWS_PER_PAGE)
        for size in (PHONE, DESKTOP):
            tab.resize(*size)
            self.assertEqual((violations(tab), tab.scrolls_sideways()), ([], False))
        self.click(".pages button:enabled")
        tab.wait(lambda: len(tab.texts("[data-part=conversations] tbody tr")) == 1)

        self.click("[data-part=tunnels] button")
        self.click("dialog .main")
        self.wait_for("tunnels", "tr", [])

        tab.one(".search").send_keys("caller19")
        self.wait_for("conversations", ".state", ["unknown"])
        tab.driver.execute_script("location.hash = '#/network?q=bob'")
        self.wait_for("conversations", ":is(.state, td.text)", ["relayed by TURN", MARKUP])
        self.assertEqual(tab.complaints(), [])
