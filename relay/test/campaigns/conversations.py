"""Keeps Python and Chromium conversations busy during a rolling restart of every node.

It passes if no conversation ends, and no message is lost, repeated or reordered.
"""

import argparse
import asyncio
import contextlib
import random
import sys

from relay.test.interop.topologies.conversations import Conversations
from relay.test.interop.topologies.endpoints import HOST, Balancer, Endpoint
from relay.test.interop.topologies.fleet import SINGLE_NODE, TOPOLOGIES, Fleet
from relay.test.support.servers.node_process import report

STEADY_S = 3
"""How long the conversations run undisturbed before each restart."""


class RandomBalancer(Balancer):
    """Forwards each connection to a random node other than ``restarting``, if there is one."""

    def __init__(self, fleet):
        super().__init__(fleet.a)
        self.restarting = None
        self._nodes = fleet.nodes

    async def open_connection(self):
        ready_nodes = [node for node in self._nodes if node is not self.restarting]
        node = random.choice(ready_nodes or self._nodes)
        return await asyncio.open_connection(HOST, node.web)


async def run(topology, count, *, kill):
    async with contextlib.AsyncExitStack() as cleanup:
        fleet = Fleet(topology, cleanup)
        await fleet.start()
        fleet.a, fleet.b, fleet.c = (Endpoint(endpoint.node, cleanup) for endpoint in fleet.endpoints)  # Any worker.
        balancer = await RandomBalancer(fleet).start()
        conversations = Conversations(balancer)
        await conversations.start_browser()
        await conversations.open_mixed(count)

        exceptions = 0
        for node in fleet.nodes:
            await asyncio.sleep(STEADY_S)
            balancer.restarting = node
            await asyncio.to_thread(node.kill if kill else node.stop)
            exceptions += node.log.count("Traceback")
            await asyncio.to_thread(node.start)
            if topology not in SINGLE_NODE:
                await fleet.wait_for_links()
            await conversations.wait_for_delivery()

        totals = await conversations.finish()
        exceptions += sum(node.log.count("Traceback") for node in fleet.nodes)

    has_failed = totals["lost"] or totals["misplaced"] or totals["ended"] or exceptions
    return {"topology": topology, "conversations": count, **totals, "exceptions": exceptions, "ok": not has_failed}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--topology", choices=TOPOLOGIES, default="cluster")
    parser.add_argument("--conversations", type=int, default=50)
    parser.add_argument("--kill", action="store_true", help="kill the nodes, so that their sessions are lost")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    results = asyncio.run(run(arguments.topology, arguments.conversations, kill=arguments.kill))
    return report(results, arguments.json)


if __name__ == "__main__":
    sys.exit(main())
