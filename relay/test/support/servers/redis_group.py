"""Runs Redis primaries with their replicas, and makes them fail over. All calls block."""

import signal

from relay.test.support.polling import wait_until
from relay.test.support.servers.redis_process import RedisProcess


class RedisGroup:
    """The servers of one Redis deployment.

    Attributes:
        primaries: The current primary of each shard.
        replicas: The current replica of each shard, or nothing if there are no replicas.
    """

    def __init__(self, primaries, replicas):
        self.primaries = primaries
        self.replicas = replicas

    @property
    def servers(self):
        return [*self.primaries, *self.replicas]

    def start(self):
        for server in self.servers:
            server.start()
        self.settle()
        return self

    def settle(self):
        """Wait until each replica has the data of its primary."""
        for primary, replica in zip(self.primaries, self.replicas, strict=False):
            replica.follow(primary)

    def close(self):
        for server in self.servers:
            server.close()

    def cut_off_replica(self, shard):
        """Stop a shard's replication, so that a failover loses the writes from now on."""
        self.replicas[shard].call("CONFIG", "SET", "masterauth", "wrong")
        self.primaries[shard].call("CLIENT", "KILL", "TYPE", "replica")

    def fail_over(self, shard, hang=False):
        """Kill or suspend a shard's primary until its replica has taken over, and bring it back as the new replica."""
        old = self.primaries[shard]
        new = self.replicas[shard]
        if hang:
            old.send(signal.SIGSTOP)
        else:
            old.end(signal.SIGKILL)
        wait_until(lambda: new.info()["role"] == "master", "the replica to take over")
        new.call("CONFIG", "SET", "masterauth", "")
        self.primaries[shard], self.replicas[shard] = new, old
        if hang:
            # Give the new primary time to accept writes, so that the old one wakes up to a diverged history.
            offset = int(new.info()["master_repl_offset"])
            wait_until(lambda: int(new.info()["master_repl_offset"]) > offset + 20_000, "writes to the new primary")
            old.send(signal.SIGCONT)
        else:
            old.start()
        self.settle()


class SentinelProcesses(RedisGroup):
    """A primary and a replica under one Sentinel."""

    service = "main"

    def __init__(self, *settings, valkey=False):
        super().__init__([RedisProcess(*settings, valkey=valkey)], [RedisProcess(*settings, valkey=valkey)])
        self.sentinel = RedisProcess(sentinel=True, valkey=valkey)

    @property
    def servers(self):
        return [*super().servers, self.sentinel]

    def settle(self):
        """Also wait until the Sentinel knows both servers in their present roles."""
        wait_until(lambda: self.replicas[0].info()["loading"] == "0", "the replica to load its data")
        super().settle()
        if not self.sentinel.call("SENTINEL", "MASTERS"):
            self.sentinel.call("SENTINEL", "MONITOR", self.service, "127.0.0.1", self.primaries[0].port, 1)
            self.sentinel.call("SENTINEL", "SET", self.service, "down-after-milliseconds", 3000)
            self.sentinel.call("SENTINEL", "SET", self.service, "failover-timeout", 10_000)
        wait_until(self._knows_replica, "the Sentinel to find the replica", interval_s=0.1)

    def _knows_replica(self):
        for words in self.sentinel.call("SENTINEL", "REPLICAS", self.service):
            fields = dict(zip(words[::2], words[1::2], strict=True))
            if int(fields[b"port"]) == self.replicas[0].port:
                return fields[b"flags"] == b"slave"
        return False
