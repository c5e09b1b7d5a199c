"""Runs a real Redis Cluster or Valkey Cluster on free loopback ports. All calls block."""

from __future__ import annotations

import subprocess
from pathlib import Path

from hiredis import ReplyError

from relay.redis.cluster import SLOTS
from relay.test.support.polling import wait_until
from relay.test.support.servers.redis_group import RedisGroup
from relay.test.support.servers.redis_process import WAIT_S, RedisProcess
from relay.util.ports import free_port


class RedisClusterProcesses(RedisGroup):
    """A cluster whose slots are divided evenly among ``shards`` primaries."""

    def __init__(self, *settings, shards=3, replicas=True, valkey=False, node_timeout_ms=2000):
        self._valkey = valkey
        self._bus_ports = {}
        self._settings = (
            "--cluster-enabled",
            "yes",
            "--cluster-node-timeout",
            str(node_timeout_ms),
            "--cluster-replica-validity-factor",
            "0",
            "--repl-diskless-sync-delay",
            "0",
            *settings,
        )
        primaries = [self._server() for _ in range(shards)]
        super().__init__(primaries, [self._server() for _ in range(shards if replicas else 0)])

    def _server(self):
        bus_port = free_port()
        server = RedisProcess(*self._settings, "--cluster-port", str(bus_port), valkey=self._valkey)
        self._bus_ports[server] = bus_port
        return server

    def start(self):
        """Start the servers, and wait until they have formed a cluster."""
        servers = self.servers
        shards = len(self.primaries)
        for number, server in enumerate(servers):
            server.start().call("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for number, server in enumerate(self.primaries):
            server.call("CLUSTER", "ADDSLOTSRANGE", SLOTS * number // shards, SLOTS * (number + 1) // shards - 1)
        for number, server in enumerate(servers):
            for other in servers[:number]:
                server.call("CLUSTER", "MEET", "127.0.0.1", other.port, self._bus_ports[other])
        for primary, replica in zip(self.primaries, self.replicas, strict=False):
            name = primary.call("CLUSTER", "MYID")
            wait_until(lambda name=name, replica=replica: name in replica.call("CLUSTER", "NODES"), "servers to meet")
            replica.call("CLUSTER", "REPLICATE", name)
        self.settle()
        return self

    def settle(self):
        """Wait until all servers agree on the roles and slots, and the replicas are synchronized."""

        def agree():
            maps = {
                repr(sorted(slot_range[:2] + slot_range[2][:2] for slot_range in one.call("CLUSTER", "SLOTS")))
                for one in servers
            }
            return (
                len(maps) == 1
                and all(server.info("CLUSTER", "INFO")["cluster_state"] == "ok" for server in servers)
                and all(server.call("CLUSTER", "NODES").count(b"slave ") == len(self.replicas) for server in servers)
                and all(replica.info().get("master_link_status") == "up" for replica in self.replicas)
            )

        def settled():
            try:
                return agree()
            except ReplyError as error:
                if not str(error).startswith("LOADING"):  # a replica is loading its copy of the data
                    raise
                return False

        servers = self.servers
        wait_until(settled, "the cluster to settle")

    def shard_of(self, slot):
        """Return the number of the shard that serves ``slot``."""
        ranges = self.primaries[0].call("CLUSTER", "SLOTS")
        (port,) = [primary[1] for first, last, primary, *_ in ranges if first <= slot <= last]
        return [primary.port for primary in self.primaries].index(port)

    def reshard(self, source, target, slots):
        """Move the lowest ``slots`` slots of one shard to another with the server's own tool."""
        server = self.primaries[source]
        names = [self.primaries[server].call("CLUSTER", "MYID").decode() for server in (source, target)]
        tool = Path(server.program).with_name("valkey-cli" if self._valkey else "redis-cli")
        result = subprocess.run(
            [
                tool,
                "--cluster",
                "reshard",
                f"127.0.0.1:{server.port}",
                "--cluster-from",
                names[0],
                "--cluster-to",
                names[1],
                "--cluster-slots",
                str(slots),
                "--cluster-yes",
            ],
            capture_output=True,
            text=True,
            timeout=10 * WAIT_S,
        )
        assert result.returncode == 0, result.stdout[-2000:] + result.stderr
        self.settle()


class Migration:
    """The migration of one slot to the next shard, one step at a time. Creating it starts the migration."""

    def __init__(self, cluster, slot):
        shard = cluster.shard_of(slot)
        self.slot = slot
        self.source = cluster.primaries[shard]
        self.target = cluster.primaries[(shard + 1) % len(cluster.primaries)]
        self._cluster = cluster
        self.target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", self.source.call("CLUSTER", "MYID"))
        self.source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", self.target.call("CLUSTER", "MYID"))

    def move_keys(self, count):
        if keys := self.source.call("CLUSTER", "GETKEYSINSLOT", self.slot, count):
            self.source.call("MIGRATE", "127.0.0.1", self.target.port, "", 0, 60_000, "KEYS", *keys)

    def finish(self):
        self.move_keys(1_000_000)
        for server in (self.target, self.source):
            server.call("CLUSTER", "SETSLOT", self.slot, "NODE", self.target.call("CLUSTER", "MYID"))
        self._cluster.settle()
