"""Tests for session migration between real nodes, with a load balancer that picks a new node on each reconnect."""

from __future__ import annotations

import asyncio
from functools import partial
from urllib.parse import urlsplit

from relay.client.aio import connect
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.polling import until, when_available
from relay.test.support.scenarios.migration import (
    MigrationCase,
    Traffic,
    has_published_more_than,
)
from relay.test.support.servers.cluster_processes import ClusterProcesses, cluster


class MigrationTests(MigrationCase):
    def test_sessions_migrate_between_real_nodes(self):
        channels = [{"pattern": "kept.*", "history": {"kind": "durable"}}]
        with cluster(channels=channels) as nodes:
            asyncio.run(self.scenario(nodes))

    async def scenario(self, nodes: ClusterProcesses) -> None:
        ports = {node: urlsplit(nodes.url(node)).port or 0 for node in nodes.nodes}
        balancers = [BadNetwork(("127.0.0.1", ports[node])) for node in (1, 3)]
        for network in balancers:
            await network.start()
        urls = [f"tcp://127.0.0.1:{balancer.port}" for balancer in balancers]

        async def restart(traffic: Traffic) -> str:
            for node, other in ((1, 2), (3, 1)):
                for balancer in balancers:
                    if balancer.target[1] == ports[node]:
                        balancer.target = "127.0.0.1", ports[other]
                self.assertEqual(await asyncio.to_thread(nodes.nodes[node].stop), 0)
                await asyncio.to_thread(nodes.nodes[node].start)
                await until(partial(has_published_more_than, traffic, traffic.published + 10))
            return "2 restarts"

        try:
            async with await connect(urls[0], user="ann") as ann, await connect(urls[1], user="bob") as bob:
                await when_available(partial(bob.publish, "kept.1", 0))
                route = [ports[node] for node in (2, 3, 2, 1)]
                await self.check_migrations(balancers[0], route, ann, bob, restart)
        finally:
            for network in balancers:
                await network.stop()
