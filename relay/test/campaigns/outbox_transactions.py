"""Commits and rolls back mixed transactions, while nodes are killed and PostgreSQL is restarted and failed over.

    python -m relay.test.campaigns.outbox_transactions [--seed 1] [--faults 18] [--transactions 40]

Each transaction removes a user from a channel, logs another out, publishes, pushes to an offline user, and enqueues two
tracked jobs, of which it may cancel one. It also writes its number to an ordinary table, which shows what was committed
even if the writer lost its connection. Two nodes share a Redis.

A failover promotes a replica that has missed the latest transactions, so the IDs of their rows are used again. relay
has carried those out, and they still count as committed.
"""

import argparse
import json
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import count
from types import SimpleNamespace
from urllib.parse import urlsplit

import psycopg

from relay.backend import Backend, Outbox
from relay.test.campaigns.postgres_outbox import READER_QUERY, TIMEOUT_S, query_column, read_history
from relay.test.support.access.clients import Login, RelayClient
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.testing import RelayServer

FAULTS = ("kill_reader", "restart_postgres", "fail_over")
ROLLBACK_SHARE = 0.25
STEPS = 5
"""The number of consecutive jobs that each transaction adds to one queue. relay stores them together."""
SECRET = "the secret of the outbox campaign, for both nodes"
SIGNER = Backend(secret=SECRET)


@dataclass
class Transaction:
    number: int
    login_token: str
    channel_token: str
    cancels: bool
    handles: list = field(default_factory=list)


class Writer:
    """Writes transactions until it has reached its ``quota``. It holds ``lock`` during each."""

    def __init__(self, postgres, seed):
        self.transactions = []
        self.quota = 0
        self.lock = threading.RLock()
        self._postgres = postgres
        self._random = random.Random(seed)
        self._numbers = count()

    def run(self, stopping):
        while not stopping.is_set():
            try:
                with self._postgres.connect() as connection:
                    while not stopping.is_set():
                        if len(self.transactions) < self.quota:
                            self.write(connection)
                        else:
                            time.sleep(0.01)
            except psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction:
                time.sleep(0.1)  # PostgreSQL has been killed, or is being promoted.

    def write(self, connection):
        with self.lock:
            number = next(self._numbers)
            must_roll_back = self._random.random() < ROLLBACK_SHARE
            partition = self._random.choice([0, 0, 1, 2])
            login_token = SIGNER.token(f"leaver{number}", lifetime_s=86_400)
            channel_token = SIGNER.subscription_token("member", f"team.{number}", lifetime_s=86_400)
            transaction = Transaction(number, login_token, channel_token, cancels=self._random.random() < 0.5)
            self.transactions.append(transaction)

            outbox = Outbox(connection)
            with connection.transaction(force_rollback=must_roll_back):
                outbox.remove_from_channel("member", f"team.{number}")
                outbox.log_out(f"leaver{number}")
                outbox.publish("news", number, partition=partition)
                outbox.push("note", number, user="offline", partition=partition)
                for queue in ("kept", "cancellable"):
                    transaction.handles.append(outbox.enqueue(queue, number, track=True, partition=partition))
                for step in range(STEPS):
                    outbox.enqueue("steps", [number, step], partition=partition)
                if transaction.cancels:
                    outbox.cancel_job(transaction.handles[1])
                connection.execute("INSERT INTO committed VALUES (%s)", [number])


class Site:
    def __init__(self, stack, seed):
        self.postgres = stack.enter_context(closing(PostgresProcess())).start()
        redis = stack.enter_context(closing(RedisProcess())).start()
        with self.postgres.connect() as connection:
            Outbox(connection).create_table()
            connection.execute("CREATE TABLE committed (number int)")
        self.nodes = {name: stack.enter_context(self._create_node(name, redis)) for name in ("a", "b")}
        self.writer = Writer(self.postgres, seed)
        self.committed = set()
        self._stack = stack

    def _create_node(self, name, redis):
        source = {"name": "app", "topic": "relay_outbox", "retry_s_max": 0.5}
        source["allow"] = ["cancel_job", "log_out", "remove_from_channel"]
        history = {"kind": "durable", "messages_max": 0, "bytes_max": 0}
        # Each failover brings back the backlog of the one before, so a row can be read again after many minutes.
        window_s = 86_400
        return RelayServer(
            {
                "store": {"kind": "redis"},
                "redis": {"address": redis.address},
                "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]},
                "history": {"idempotency_window_s": window_s},
                "queues": [{"pattern": pattern, "idempotency_s": window_s} for pattern in ("**", "$inbox")],
                "channels": [{"pattern": "news", "history": history}],
                "bridges": [
                    {"kind": "postgres", "dsn": f"{self.postgres.dsn}?application_name={name}", "sources": [source]}
                ],
            }
        )

    def drain(self):
        """Wait until relay has sent every row, and note what has been committed."""
        query = "SELECT id FROM relay_outbox LIMIT 1"
        wait_until(lambda: not query_column(self.postgres, query), "an empty outbox", timeout_s=TIMEOUT_S)
        self.committed.update(query_column(self.postgres, "SELECT number FROM committed"))

    def kill_reader(self):
        name, *_ = wait_until(lambda: query_column(self.postgres, READER_QUERY), "a reader")
        node = self.nodes[name]
        os.kill(node.pid, signal.SIGKILL)
        node.stop()
        node.start()

    def restart_postgres(self):
        self.postgres.kill()
        self.postgres.start()

    def fail_over(self):
        """The replica has the rows that were in the table when it was copied, so relay reads those again."""
        self.postgres.copy_to_replica()
        with self.writer.lock:
            with self.postgres.connect() as connection:
                for _ in range(10):
                    self.writer.write(connection)
            self.drain()
            self.postgres.promote_replica()


def list_values(node, **queue):
    values = []
    after = 0
    while messages := node.backend.request("queue.peek", after=after, limit=100, **queue)["messages"]:
        values += [message["body"] for message in messages]
        after = messages[-1]["offset"]
    return values


def log_in(node, token):
    """Return a client that has logged in, or None if that is refused."""
    client = RelayClient("")
    try:
        client.log_in(SimpleNamespace(web=urlsplit(node.url).port), Login(token=token))
    except EOFError:
        client.disconnect()
        return None
    return client


def find_faults(site):
    transactions = site.writer.transactions
    committed = site.committed
    uncancelled = committed - {each.number for each in transactions if each.cancels}
    node = site.nodes["a"]
    faults = Counter()
    for name, found, expected in [
        ("publications", read_history(node, "news"), committed),
        ("pushes", list_values(node, queue="$inbox.offline"), committed),
        ("jobs", list_values(node, queue="kept"), committed),
        ("cancellable jobs", list_values(node, queue="cancellable"), uncancelled),
    ]:
        faults[f"missing {name}"] = len(expected - set(found))
        faults[f"unexpected {name}"] = len(set(found) - expected)
        faults[f"duplicated {name}"] = len(found) - len(set(found))
    steps = sorted(list_values(node, queue="steps"), key=lambda job: job[0])
    faults["wrong steps"] += steps != [[number, step] for number in sorted(committed) for step in range(STEPS)]
    faults["failed rows"] = len(query_column(site.postgres, "SELECT 1 FROM pg_tables WHERE tablename LIKE '%%failed'"))

    for node in site.nodes.values():
        member = log_in(node, SIGNER.token("member"))
        for each in transactions:
            is_committed = each.number in committed
            leaver = log_in(node, each.login_token)
            faults["wrong logins"] += (leaver is None) != is_committed
            if leaver is not None:
                leaver.leave()
            is_admitted = member.subscribe_with_token(f"team.{each.number}", each.channel_token)
            faults["wrong subscriptions"] += is_admitted == is_committed
            if is_committed:
                states = [node.backend.job_status(handle).state for handle in each.handles]
                faults["wrong states"] += states != ["waiting", "cancelled" if each.cancels else "waiting"]
        member.leave()
    return +faults


def campaign(options):
    """Run the campaign and return its statistics."""
    choices = random.Random(options.seed)
    faults = [FAULTS[number % len(FAULTS)] for number in range(options.faults)]
    choices.shuffle(faults)
    with ExitStack() as stack:
        site = Site(stack, options.seed)
        writer = site.writer
        stopping = threading.Event()
        with ThreadPoolExecutor(1) as executor:
            writing = executor.submit(writer.run, stopping)
            try:
                for fault in [*faults, None]:
                    # The fault comes while the writer and relay are at work.
                    target = len(writer.transactions) + choices.randrange(
                        options.transactions // 2, options.transactions
                    )
                    writer.quota = len(writer.transactions) + options.transactions
                    wait_until(lambda: writing.done() or len(writer.transactions) >= target, timeout_s=TIMEOUT_S)  # noqa: B023
                    if fault is not None:
                        getattr(site, fault)()
            finally:
                stopping.set()
                writing.result()

        site.drain()
        found = find_faults(site)
        rolled_back = len(writer.transactions) - len(site.committed)
        return {"ok": not found, "committed": len(site.committed), "rolled_back": rolled_back, **found}


def parse_options(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=int, default=18)
    parser.add_argument("--transactions", type=int, default=40, help="about this many between two faults")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    statistics = campaign(parse_options())
    print(json.dumps(statistics))
    sys.exit(0 if statistics["ok"] else 1)
