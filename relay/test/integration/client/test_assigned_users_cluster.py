"""One user's unsent messages do not go out under the name that another node's plugin assigns."""

import asyncio
import signal

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client import ClientOptions
from relay.client.aio import connect
from relay.test.support.polling import until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import WAIT_S

PLUGIN = """
from zope.interface import implementer
from relay.interfaces import IRelayPlugin

@implementer(IRelayPlugin)
class Naming:
    name = "naming"

    def start(self, node):
        self.node = node

    def session_started(self, session):
        self.node.bind(session, {user})
"""
OPTIONS = ClientOptions(request_timeout_s=WAIT_S, connect_timeout_s=WAIT_S, fallback_delay_s=WAIT_S, backoff_s_max=0.1)


class OtherNodeTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = ClusterProcesses(voters=1, learners=1, handlers={"plugins": ["naming:Naming"]})
        self.addCleanup(self.cluster.close)
        self.survivor, self.first = self.cluster.nodes.values()
        for node, user in ((self.survivor, "session.device"), (self.first, '"ann"')):
            (node.folder / "naming.py").write_text(PLUGIN.format(user=user))
            node.start()

    async def connect_as_ann(self, later_user):
        """Return a client that is Ann's on the first node, and ``later_user``'s on the other."""
        urls = self.first.tcp, self.survivor.tcp
        client = await connect(*urls, prefer=True, device=later_user, options=OPTIONS, on_notice=lambda *_: None)
        await client.publish("greetings", "hello")  # The notice of its name precedes the reply.
        return client

    def test_only_the_same_user_sends_them_after_a_node_has_died(self):
        async def scenario():
            seen = []
            async with (
                await connect(self.survivor.tcp, device="observer", options=OPTIONS) as observer,
                await self.connect_as_ann("ann") as same,
                await self.connect_as_ann("bob") as other,
            ):
                await observer.subscribe("news", lambda event: seen.append((event.sender_user, event.value)))
                self.survivor.send(signal.SIGSTOP)  # The clients must publish before they have a new session.
                self.first.kill()
                await until(lambda: "ready" not in (same.state, other.state))
                kept = asyncio.ensure_future(same.publish("news", "kept"))
                discarded = asyncio.ensure_future(other.publish("news", "discarded"))
                await asyncio.sleep(0)
                self.survivor.send(signal.SIGCONT)

                await kept
                with self.assertRaises(errors.Unauthenticated):
                    await discarded
                await other.publish("news", "own")
                await until(lambda: ("bob", "own") in seen)
            return seen

        self.assertEqual(asyncio.run(scenario()), [("ann", "kept"), ("bob", "own")])
