"""Measures what a core and its SQLite store retain of short-lived users, channels and queues.

    python -m relay.test.campaigns.growth --users 20000
    python -m relay.test.campaigns.growth --users 2000 --trace    # shows where the last rounds allocated

It runs in one process on a fake clock, and fails if the memory after the fifth round is 5% above that after the third.
"""

import argparse
import gc
import os
import sys
import tracemalloc
from pathlib import Path
from tempfile import TemporaryDirectory

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.config.queues import QueueRule
from relay.config.store import Store
from relay.store.sqlite.store import SqliteStore
from relay.test.support.fixtures.core import Core
from relay.wire import kinds

CONFIG = Config(
    channels=(ChannelRule(pattern="c.*", history=ChannelHistory(kind="durable", age_s_max=5)),),
    queues=(QueueRule(pattern="q.*", ttl_s=5, idempotency_s=5),),
)
USERS_PER_SECOND = 200
QUIET_S = 130


class Node:
    def __init__(self, directory):
        self.now_ms = 1_000_000_000_000
        self.store = SqliteStore(os.path.join(directory, "relay.db"), Store(), lambda: self.now_ms, os.urandom)
        self.store.open()
        self.store.writer.connection.execute("PRAGMA synchronous = OFF")
        self.core = Core(CONFIG, seen=self.store.presence)
        self.core.durable = self.store.history
        self.core.router.queues.open(self.store.queues)
        self.user_count = 0
        self.pass_second()

    def pass_second(self):
        self.now_ms += 1000
        self.core.pass_time(1)
        self.store.tick()
        for _ in range(5):
            self.store.run_once()
            self.core.clock.advance(0)
        self.store.writer.checkpoint()

    def visit(self):
        self.user_count += 1
        number = self.user_count
        client = self.core.connect(f"u{number}", features=["resume"])
        client.send(kinds.SUBSCRIBE, f"c.{number}")
        client.send(kinds.PUBLISH, f"c.{number}", b"x" * 200, idempotency_key=f"k{number}")
        client.send(kinds.PUSH, "job", b"x" * 200, queue=f"q.{number}", idempotency_key=f"k{number}")
        return client

    def run_round(self, users):
        for start in range(0, users, USERS_PER_SECOND):
            clients = [self.visit() for _ in range(min(USERS_PER_SECOND, users - start))]
            self.pass_second()
            for client in clients:
                assert len(client.receive(kinds.REPLY)) == 3
                client.send(kinds.GOODBYE, "", {}, seq=0)
                client.disconnect()
        for _ in range(QUIET_S):
            self.pass_second()


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--users", type=int, default=20_000)
    parser.add_argument("--trace", action="store_true")
    options = parser.parse_args()

    sizes = {}
    with TemporaryDirectory() as directory:
        node = Node(directory)
        for number in range(1, 6):
            if options.trace and number == 4:
                tracemalloc.start()
            node.run_round(options.users)
            gc.collect()
            sizes[number] = resident_bytes()
            print(f"round {number}: {sizes[number] / 1e6:.1f} MB, {sys.getallocatedblocks()} blocks", flush=True)
        if options.trace:
            print(*tracemalloc.take_snapshot().statistics("lineno")[:20], sep="\n")
        node.store.stop()
    return 0 if options.trace or sizes[5] <= 1.05 * sizes[3] else 1


if __name__ == "__main__":
    sys.exit(main())
