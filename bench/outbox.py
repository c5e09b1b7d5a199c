"""Compares how fast relay and Centrifugo drain the same PostgreSQL outbox table into channels with a history.

    bin/compile bench/outbox.py [--rows 20000] [--rounds 3] [--partitions 1 8] [--batch ROWS] [--redis]
        [--also REVISION]

Each round commits all rows at once and waits until the table is empty. The servers take turns, are woken by NOTIFY, and
use their default batch sizes unless ``--batch`` is given. Histories are in memory, or in Redis. The cost of a row is
the CPU time of the server and of Redis, but not of PostgreSQL. Each row has an idempotency key.
"""

import argparse
import json
import statistics
from contextlib import ExitStack, closing

import beside
import peers

from relay.bench.server import cpu_s
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.testing import RelayServer
from relay.util.ports import free_port

HISTORY_MESSAGES = 100
CREATE_TABLE = "CREATE TABLE {table} (id bigserial PRIMARY KEY, method text, payload jsonb, partition integer)"
INSERT_ROWS = """
    INSERT INTO {table} (method, payload, partition)
    SELECT 'publish',
        jsonb_build_object(
            'channel', 'room' || mod(n, 64),
            'idempotency_key', gen_random_uuid(),
            'data', jsonb_build_object('items', jsonb_build_array(jsonb_build_object('id', n, 'name', repeat('x', 80))))
        ),
        mod(n, %s)
    FROM generate_series(1, %s) AS n
"""


def start_relay(stack, dsn, redis, batch, table="relay", checkout=beside.ROOT):
    source = {"name": "app", "topic": table, "format": "centrifugo", "notify_channel": table}
    if batch:
        source["batch_max"] = batch
    history = {"kind": "redis" if redis else "memory", "messages_max": HISTORY_MESSAGES}
    settings = {
        "bridges": [{"kind": "postgres", "dsn": dsn, "sources": [source]}],
        "channels": [{"pattern": "**", "history": history}],
    }
    if redis:
        settings["redis"] = {"address": redis.address, "prefix": table}
    # Older revisions have only the readiness check that includes the plugins.
    return stack.enter_context(RelayServer(settings, env={"PYTHONPATH": str(checkout)}, wait_for_plugins=True))


def start_centrifugo(stack, dsn, redis, batch, partitions):
    consumer = {
        "dsn": dsn,
        "outbox_table_name": "centrifugo",
        "num_partitions": partitions,
        "partition_notification_channel": "centrifugo",
    }
    if batch:
        consumer["partition_select_limit"] = batch
    port = free_port()
    config = {
        "http_server": {"address": "127.0.0.1", "port": port},
        "usage_stats": {"disabled": True},
        "log": {"level": "error"},
        "channel": {"without_namespace": {"history_size": HISTORY_MESSAGES, "history_ttl": "1h"}},
        "consumers": [{"name": "app", "enabled": True, "type": "postgresql", "postgresql": consumer}],
    }
    if redis:
        config["engine"] = {"type": "redis", "redis": {"address": f"127.0.0.1:{redis.port}"}}

    server = stack.enter_context(closing(ServerProcess("centrifugo")))
    (server.folder / "config.json").write_text(json.dumps(config))
    program = peers.go_program("github.com/centrifugal/centrifugo/v6", peers.CENTRIFUGO)
    server.launch([program, "-c", "config.json"], lambda: is_listening(port))
    return server


def measure_cost(connection, table, rows, partitions, processes):
    """Fill a table, and return the microseconds of CPU time that ``processes`` spend on each row."""
    used_before_s = sum(cpu_s(process.pid) for process in processes)
    with connection.transaction():
        connection.execute(f"TRUNCATE {table}")
        connection.execute(INSERT_ROWS.format(table=table), (partitions, rows))
        connection.execute(f"ANALYZE {table}")
        for partition in range(partitions):
            connection.execute("SELECT pg_notify(%s, %s)", (table, str(partition)))

    query = f"SELECT max(id) FROM {table}"
    wait_until(lambda: connection.execute(query).fetchone() == (None,), f"{table} to empty its table")
    return (sum(cpu_s(process.pid) for process in processes) - used_before_s) / rows * 1e6


def compare(options, postgres, partitions):
    costs = {"relay": [], "centrifugo": []}
    if options.also:
        costs["revision"] = []
    with ExitStack() as stack:
        connection = stack.enter_context(postgres.connect())
        for table in costs:
            connection.execute(CREATE_TABLE.format(table=table))
            stack.callback(connection.execute, f"DROP TABLE {table}")
        redis = stack.enter_context(closing(RedisProcess())).start() if options.redis else None
        relay = start_relay(stack, postgres.dsn, redis, options.batch)
        centrifugo = start_centrifugo(stack, postgres.dsn, redis, options.batch, partitions)
        servers = {"relay": relay, "centrifugo": centrifugo}
        if options.also:
            _, checkout = beside.sources(options.also, peers.BUILD)
            servers["revision"] = start_relay(stack, postgres.dsn, redis, options.batch, "revision", checkout)

        for _ in range(options.rounds):
            for table, server in servers.items():
                processes = [server, redis] if redis else [server]
                costs[table].append(measure_cost(connection, table, options.rows, partitions, processes))
        # Both servers also remove the rows that they reject.
        for table, server in servers.items():
            assert f"{table}_failed" not in server.log, server.log
        assert '"level":"error"' not in centrifugo.log, centrifugo.log

    relay_us = statistics.median(costs["relay"])
    centrifugo_us = statistics.median(costs["centrifugo"])
    print(
        f"{partitions} partitions: relay {relay_us:.0f} µs, Centrifugo {centrifugo_us:.0f} µs, "
        f"ratio {centrifugo_us / relay_us:.2f}",
        flush=True,
    )
    if options.also:
        print(f"  gain over {options.also}: {statistics.median(costs['revision']) / relay_us:.2f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--partitions", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--batch", type=int)
    parser.add_argument("--redis", action="store_true")
    parser.add_argument("--also", metavar="REVISION", help="measure this revision of relay too")
    options = parser.parse_args()
    with closing(PostgresProcess()) as postgres:
        postgres.start()
        for partitions in options.partitions:
            compare(options, postgres, partitions)


if __name__ == "__main__":
    main()
