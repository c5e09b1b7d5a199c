"""Compares ten tenants with a thousand, which share one API key, one outbox table and one worker.

    bin/compile bench/tenants.py [one cluster redis] [--tenants 10 1000] [--jobs 100] [--idle-s 10]

Both sites run side by side. Each tenant first runs a job, and keeps another that is due tomorrow. The idle cost is the
CPU time of all nodes and of Redis while the worker waits. Jobs are then sent one at a time to the sites and their
tenants in turn: through the outbox, which relay polls, and through the API. A delay lasts until the handler starts.
"""

import argparse
import itertools
import queue
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

from relay.admin.auth import hash_of
from relay.backend import Backend, Outbox, Worker
from relay.bench.server import cpu_s
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess

KEY = "relay_" + "k" * 43
SECRET = "the secret that signs the worker's tokens"
PAUSE_S_MAX = 0.1
SETTLE_S = 5
DAY_S = 86_400


def start_nodes(stack, topology, dsn, table):
    """Return the nodes, and all processes whose time counts."""
    helpers = []
    if topology == "cluster":
        nodes = list(ClusterProcesses(cluster={"profile": "wan"}).nodes.values())
    elif topology == "redis":
        helpers = [stack.enter_context(closing(RedisProcess())).start()]
        nodes = [NodeProcess({"redis": {"address": helpers[0].address}, "store": {"kind": "redis"}}) for _ in range(2)]
    else:
        nodes = [NodeProcess({})]

    settings = {
        "api": {"keys": [{"name": "app", "role": "publish", "realm": "*", "hash": hash_of(KEY)}]},
        "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]},
        "bridges": [{"kind": "postgres", "dsn": dsn, "sources": [{"name": "app", "topic": table, "realm": "*"}]}],
    }
    for node in nodes:
        stack.callback(node.close)
        node.config = merged(node.config, settings)
    with ThreadPoolExecutor() as pool:
        list(pool.map(NodeProcess.start, nodes))
    return nodes, [*nodes, *helpers]


class Site:
    """A deployment with its table, its worker and ``tenant_count`` tenants, each of which has run a job."""

    def __init__(self, stack, topology, tenant_count, postgres):
        table = f"outbox_{topology}_{tenant_count}"
        connection = stack.enter_context(postgres.connect())
        self.outbox = Outbox(connection, table)
        self.outbox.create_table()
        nodes, self._processes = start_nodes(stack, topology, postgres.dsn, table)
        url = f"http://127.0.0.1:{nodes[0].web}"
        self.backend = stack.enter_context(closing(Backend(url, api_key=KEY, secret=SECRET)))

        self._started = queue.Queue()
        worker = Worker(self.backend.realm("*"))
        worker.job("pdf")(lambda job: self._started.put((job.realm, time.perf_counter())))
        stack.enter_context(ThreadPoolExecutor(1)).submit(worker.run)
        stack.callback(worker.stop)

        realms = [f"tenant-{number}" for number in range(tenant_count)]
        self._turns = itertools.cycle(realms)
        with connection.transaction():
            for realm in realms:
                self.outbox.realm(realm).enqueue("pdf")
                self.outbox.realm(realm).enqueue("pdf", delay_s=DAY_S)
        assert sorted(self._started.get(timeout=TIMEOUT_S)[0] for _ in realms) == sorted(realms)

    def used_s(self):
        return sum(cpu_s(process.pid) for process in self._processes)

    def measure_delay_ms(self, sender):
        realm = next(self._turns)
        time.sleep(random.uniform(0, PAUSE_S_MAX))  # A fixed pause would keep in step with the outbox's polls.
        sent_at_s = time.perf_counter()
        getattr(self, sender).realm(realm).enqueue("pdf")
        job_realm, started_at_s = self._started.get(timeout=TIMEOUT_S)
        assert job_realm == realm
        return (started_at_s - sent_at_s) * 1000


def compare(stack, topology, postgres, options):
    def report(name, few, many):
        print(f"{topology}, {name}: {few:.1f} and {many:.1f}, ratio {many / few:.2f}", flush=True)

    sites = [Site(stack, topology, tenant_count, postgres) for tenant_count in options.tenants]
    time.sleep(SETTLE_S)
    used_before_s = {site: site.used_s() for site in sites}
    time.sleep(options.idle_s)
    report(
        "idle CPU time in ms per s", *((site.used_s() - used_before_s[site]) / options.idle_s * 1000 for site in sites)
    )

    for sender in ("outbox", "backend"):
        rounds = [[site.measure_delay_ms(sender) for site in sites] for _ in range(options.jobs)]
        report(f"median delay from the {sender} in ms", *map(statistics.median, zip(*rounds, strict=True)))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("topologies", nargs="*", choices=["one", "cluster", "redis"])
    parser.add_argument("--tenants", type=int, nargs=2, default=[10, 1000])
    parser.add_argument("--jobs", type=int, default=100)
    parser.add_argument("--idle-s", type=float, default=10)
    options = parser.parse_args()
    with closing(PostgresProcess()) as postgres:
        postgres.start()
        for topology in options.topologies or ["one", "cluster", "redis"]:
            with ExitStack() as stack:
                compare(stack, topology, postgres, options)


if __name__ == "__main__":
    main()
