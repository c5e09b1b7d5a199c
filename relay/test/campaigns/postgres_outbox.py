"""Writes to an outbox from concurrent transactions, some of which roll back, while the servers are killed.

    python -m relay.test.campaigns.postgres_outbox [--rows 100000] [--writers 8] [--kills 12] [--pooler]

Two nodes share a Redis. With ``--pooler``, they reach PostgreSQL through PgBouncer in transaction mode. Each
transaction also writes its numbers to an ordinary table, which shows what was committed even if the writer lost its
connection. In the end, each writer's history must equal its rows in that table.
"""

import argparse
import json
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count, islice

import psycopg

from relay.admin.schema.base import PAGE_MAX
from relay.backend import Outbox
from relay.test.support.polling import wait_until
from relay.test.support.servers.pgbouncer_process import PgBouncerProcess
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.testing import RelayServer

ROLLBACK_SHARE = 0.2
TRANSACTION_ROWS_MAX = 20
TIMEOUT_S = 300
REDIS_OUTAGE_S = 2
READER_QUERY = "SELECT application_name FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE locktype = 'advisory'"


class Writer:
    """Publishes increasing numbers to a channel and partition of its own.

    Beyond ``quota`` rows it slows down, so that slow restarts do not multiply the campaign's size.
    """

    def __init__(self, postgres, index):
        self.index = index
        self.channel = f"writer.{index}"
        self.quota = 0
        self.committed = 0
        self.rolled_back = 0
        self._postgres = postgres
        self._numbers = count()
        self._random = random.Random(index)

    def run(self, stopping):
        while not stopping.is_set():
            try:
                with self._postgres.connect() as connection:
                    while not stopping.is_set():
                        self._write_transaction(connection)
                        if self.committed >= self.quota:
                            time.sleep(0.3)
            except psycopg.OperationalError:
                time.sleep(0.1)  # PostgreSQL has been killed.

    def _write_transaction(self, connection):
        numbers = list(islice(self._numbers, self._random.randint(1, TRANSACTION_ROWS_MAX)))
        must_roll_back = self._random.random() < ROLLBACK_SHARE
        outbox = Outbox(connection)
        with connection.transaction(force_rollback=must_roll_back):
            for number in numbers:
                outbox.publish(self.channel, number, partition=self.index)
            connection.execute("INSERT INTO committed SELECT %s, unnest(%s::int[])", (self.index, numbers))

        if must_roll_back:
            self.rolled_back += len(numbers)
        else:
            self.committed += len(numbers)


def query_column(postgres, query, *values):
    with postgres.connect() as connection:
        return [value for (value,) in connection.execute(query, values)]


def create_node(name, dsn, redis):
    source = {"name": "app", "topic": "relay_outbox", "retry_s_max": 0.5}
    return RelayServer(
        {
            "store": {"kind": "redis"},
            "redis": {"address": redis.address},
            "channels": [{"pattern": "**", "history": {"kind": "durable", "messages_max": 0, "bytes_max": 0}}],
            "bridges": [{"kind": "postgres", "dsn": f"{dsn}?application_name={name}", "sources": [source]}],
        }
    )


def wait_for_busy_reader(postgres):
    """Wait until a node has deleted rows, so that the next kill interrupts its work. Return the node's name."""
    oldest = wait_until(lambda: query_column(postgres, "SELECT id FROM relay_outbox ORDER BY id LIMIT 1"), "a row")
    query = "SELECT id FROM relay_outbox WHERE id = %s"
    wait_until(lambda: not query_column(postgres, query, *oldest), "a delivery", interval_s=0.1)
    readers = wait_until(lambda: query_column(postgres, READER_QUERY), "a reader")
    return readers[0]


def read_history(node, channel):
    numbers = []
    after = 0
    while messages := node.backend.request("channel.history", channel=channel, after=after, limit=PAGE_MAX)["messages"]:
        numbers += [message["body"] for message in messages]
        after = messages[-1]["offset"]
    return numbers


def write_with_kills(options, postgres, redis, nodes, writers):
    """Run the writers. Of every four kills, one hits Redis, one PostgreSQL, and two the node that is reading."""

    def wait_for_rows(target):
        for writer in writers:
            writer.quota = target / len(writers)
        wait_until(lambda: sum(writer.committed for writer in writers) >= target, "the writers", timeout_s=TIMEOUT_S)

    stopping = threading.Event()
    with ThreadPoolExecutor(len(writers)) as executor:
        runs = [executor.submit(writer.run, stopping) for writer in writers]
        try:
            for kill in range(1, options.kills + 1):
                wait_for_rows(options.rows * kill / (options.kills + 1))
                node = nodes[wait_for_busy_reader(postgres)]
                if kill % 4 == 2:
                    redis.kill()
                    time.sleep(REDIS_OUTAGE_S)
                    redis.start()
                elif kill % 4 == 3:
                    postgres.kill()
                    postgres.start()
                else:
                    os.kill(node.pid, signal.SIGKILL)
                    node.stop()
                    node.start()
            wait_for_rows(options.rows)
        finally:
            stopping.set()
            for run in runs:
                run.result()


def compare_histories(postgres, node, writers):
    faults = dict.fromkeys(("missing", "uncommitted", "duplicated", "misordered_channels"), 0)
    committed = 0
    for writer in writers:
        expected = set(query_column(postgres, "SELECT number FROM committed WHERE writer = %s", writer.index))
        history = read_history(node, writer.channel)
        committed += len(expected)
        faults["missing"] += len(expected - set(history))
        faults["uncommitted"] += len(set(history) - expected)
        faults["duplicated"] += len(history) - len(set(history))
        faults["misordered_channels"] += history != sorted(history)

    rolled_back = sum(writer.rolled_back for writer in writers)
    return {"ok": not any(faults.values()), "committed": committed, "rolled_back": rolled_back, **faults}


def campaign(options):
    """Run the campaign and return its statistics."""
    with ExitStack() as stack:
        postgres = stack.enter_context(closing(PostgresProcess())).start()
        redis = stack.enter_context(closing(RedisProcess("--appendonly", "yes", "--appendfsync", "always"))).start()
        with postgres.connect() as connection:
            Outbox(connection).create_table()
            connection.execute("CREATE TABLE committed (writer int, number int)")
        entrance = stack.enter_context(closing(PgBouncerProcess(postgres))).start() if options.pooler else postgres
        nodes = {name: stack.enter_context(create_node(name, entrance.dsn, redis)) for name in ("a", "b")}

        writers = [Writer(postgres, index) for index in range(options.writers)]
        write_with_kills(options, postgres, redis, nodes, writers)
        query = "SELECT id FROM relay_outbox LIMIT 1"
        wait_until(lambda: not query_column(postgres, query), "an empty outbox", timeout_s=TIMEOUT_S, interval_s=0.5)
        return compare_histories(postgres, nodes["a"], writers)


def parse_options(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=100_000, help="commit at least this many rows")
    parser.add_argument("--writers", type=int, default=8)
    parser.add_argument("--kills", type=int, default=12)
    parser.add_argument("--pooler", action="store_true", help="connect the nodes through PgBouncer")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    statistics = campaign(parse_options())
    print(json.dumps(statistics))
    sys.exit(0 if statistics["ok"] else 1)
