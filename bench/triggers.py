"""Measures what ``Outbox.create_trigger`` adds to an update of one row, and to one of 10,000 rows on five channels.

    bin/compile bench/triggers.py [--rounds 15]

Three equal tables take turns: one without the trigger, one with it, and a partitioned one with it. The times are the
client's, over loopback. Commits do not wait for the disk, which would hide the difference. No node reads the outbox.
"""

import argparse
import statistics
import time
from contextlib import closing

from relay.backend import Outbox
from relay.test.support.servers.postgres_process import PostgresProcess

TABLES = ("plain", "announced", "partitioned")
CREATE_TABLE = """
    CREATE TABLE {table} (id bigserial PRIMARY KEY, board_id int, votes int DEFAULT 0);
    INSERT INTO {table} (board_id) SELECT mod(number, 5) FROM generate_series(1, 10000) AS number;
"""
CREATE_PARTITIONED_TABLE = """
    CREATE TABLE partitioned (LIKE plain INCLUDING ALL) PARTITION BY RANGE (id);
    CREATE TABLE only_partition PARTITION OF partitioned DEFAULT;
    INSERT INTO partitioned TABLE plain;
"""
WORKLOADS = {
    "one row": ("UPDATE {table} SET votes = votes + 1 WHERE id = 1", 200),
    "10,000 rows": ("UPDATE {table} SET votes = votes + 1", 1),
}
"""Each workload's statement, and how often a round repeats it."""


def median_ms(connection, statement, count):
    connection.execute("VACUUM")
    times_ms = []
    for _ in range(count):
        started_at = time.perf_counter()
        connection.execute(statement)
        times_ms.append(1000 * (time.perf_counter() - started_at))
    return statistics.median(times_ms)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    rounds = parser.parse_args().rounds

    with closing(PostgresProcess()) as postgres, postgres.start().connect() as connection:
        connection.execute("SET synchronous_commit = off")
        for table in ("plain", "announced"):
            connection.execute(CREATE_TABLE.format(table=table))
        connection.execute(CREATE_PARTITIONED_TABLE)
        outbox = Outbox(connection)
        outbox.create_table()
        for table in ("announced", "partitioned"):
            outbox.create_trigger(table, "board.{board_id}")

        for name, (statement, count) in WORKLOADS.items():
            results = [
                [median_ms(connection, statement.format(table=table), count) for table in TABLES] for _ in range(rounds)
            ]
            plain_ms, announced_ms, partitioned_ms = map(statistics.median, zip(*results, strict=True))
            print(
                f"{name}: {plain_ms:.2f} ms without the trigger, {announced_ms:.2f} ms with it, "
                f"{partitioned_ms:.2f} ms with it on a partitioned table"
            )


if __name__ == "__main__":
    main()
