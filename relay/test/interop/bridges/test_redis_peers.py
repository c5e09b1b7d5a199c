"""The contract of ``Peers``, for processes that look names up in a real Redis. Links and the clock are simulated."""

from relay.cluster.routing.lookups.exchange import LookupExchange
from relay.core.internode.lookups import process_id_of
from relay.redis.state.name_table import RedisNameTable
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.peers_contract import PeersContract
from relay.test.support.fixtures.redis import RedisTestCase


class LookupCluster(MessageCluster):
    def __init__(self, client):
        self.client = client
        self.tables = []
        super().__init__()

    def create_exchange(self, core, node, boot, prefix, *arguments):
        table = RedisNameTable(self.client, "relay:0", process_id_of(prefix), self.clock)
        self.tables.append(table)
        return LookupExchange(table, core.router.presence.deliver_occupancy, node, boot, prefix, *arguments)


class LookupPeersTests(PeersContract, RedisTestCase):
    async def create_cluster(self):
        cluster = LookupCluster(await self.connected(self.server().address, silent_s=60))
        for table in cluster.tables:
            [partition] = table.partitions
            await partition.begin_rewrite()
            partition.end_rewrite()
        return cluster

    async def settle(self):
        def is_idle():
            self.cluster.settle()
            return all(exchange.finish_rounds().called for exchange in self.cluster.messages.values())

        await self.until(is_idle)
