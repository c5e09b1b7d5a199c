"""Tests that conversations and seats, in Chromium and Python, outlive connections and sessions or report an error."""

import asyncio
import contextlib

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies.conversations import PAIRINGS, Conversations
from relay.test.interop.topologies.endpoints import Balancer, token_for
from relay.test.interop.topologies.fleet import Fleet
from relay.test.interop.topologies.following import PLAYER_CLAIMS
from relay.test.support.polling import until
from relay.test.support.requirements import require

BEFORE_HEARTBEAT_TIMEOUT_S = 45


class RecoveryTests(SynchronousTestCase):
    def test_recovery(self):
        """The checks share a node and a browser, because starting those takes most of the time."""
        require("chromium", "chromedriver", "checkout")
        asyncio.run(self.run_checks())

    async def run_checks(self):
        async with contextlib.AsyncExitStack() as cleanup:
            self.fleet = Fleet("one", cleanup)
            await self.fleet.start()
            self.balancer = await Balancer(self.fleet.a).start()
            self.conversations = Conversations(self.balancer)
            await self.conversations.start_browser()
            await self.conversations.open_mixed(len(PAIRINGS))

            await self.check_dead_connections_are_replaced()
            await self.check_conversations_survive_a_crash()
            await self.check_missing_peer_is_an_error()
            await self.check_seat_and_its_subscription_return()

    async def check_dead_connections_are_replaced(self):
        self.balancer.stall_connections()
        for peer in self.conversations.python_peers.values():
            await asyncio.wait_for(peer.direct.push("other"), BEFORE_HEARTBEAT_TIMEOUT_S)

    async def check_conversations_survive_a_crash(self):
        await asyncio.to_thread(self.fleet.a.node.kill)
        self.balancer.cut_connections()  # Stalled connections do not notice the crash.
        await asyncio.to_thread(self.fleet.a.node.start)
        totals = await self.conversations.finish()
        self.assertEqual((totals["lost"], totals["misplaced"], totals["ended"]), (0, 0, []))

    async def check_missing_peer_is_an_error(self):
        caller, callee = await self.conversations.open("chromium", "chromium")
        await self.conversations.run_in_browser(f"peers.{caller}.client.options.rejoinTimeoutMs = 1000")
        await self.fleet.a.api("session.end", user=callee)

        async def reason_of(user):
            counts = await self.conversations.counts_by_user()
            return counts[user].ended

        self.assertIn("rejoinTimeoutMs", await until(lambda: reason_of(caller), interval_s=0.2))
        self.assertNotEqual("closed", await until(lambda: reason_of(callee), interval_s=0.2))

    async def check_seat_and_its_subscription_return(self):
        room = await self.conversations.run_in_browser(f"""
            const {{ connect }} = await import("/relay.js");
            const {{ Rooms }} = await import("/relay-rooms.js");
            const client = await connect({{ token: {token_for("player", **PLAYER_CLAIMS)!r} }});
            const seat = await new Rooms(client).create("table.*");
            await client.subscribe(seat.name + ".chat", () => (window.hasChat = true));
            client.welcome.secret = "";  // The next connection cannot resume the session.
            client._dropSilentConnection();
            await new Promise((resolve) => client.addEventListener("reset", resolve));
            return seat.name;
        """)

        async def is_subscribed():
            await self.fleet.a.publish(f"{room}.chat", 1)
            return await self.conversations.run_in_browser("return window.hasChat")

        await until(is_subscribed, "the subscription to return", interval_s=0.2)
