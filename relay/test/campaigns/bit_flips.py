"""Flips single bits in a SQLite store that holds every kind of data. Each flip must be reported or harmless.

    python -m relay.test.campaigns.bit_flips --flips 1000 --seed 1

A flip is *reported* if ``relay store check`` fails. It is *harmless* if the store still opens, has the same rows, and
answers reads and writes as before. Most of a small file is padding, so only bytes near data are chosen.
"""

import argparse
import random
import sqlite3
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from relay.config.store import Store
from relay.errors import ConfigError
from relay.interfaces.records import (
    DEAD,
    RETRY,
    HistoryAppend,
    HistoryQuery,
    LastValue,
    QueuePut,
    QueueSettlement,
    Retention,
    SessionChange,
)
from relay.store.rollback_markers import MARKER_SUFFIX
from relay.store.sqlite.errors import StoreFailed
from relay.store.sqlite.schema import PURGE_COUNTER, TABLES
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import check_file

NOW_MS = 1_700_000_000_000
LATER_MS = NOW_MS + 3_600_000
REALMS = ("shop", "games")
NAMES = ("orders", "mails", "purged")
RETENTION = Retention(messages_max=100, bytes_max=100_000, age_ms_max=86_400_000)


def ignore(result):
    pass


def open_store(path):
    store = SqliteStore(str(path), Store(), lambda: NOW_MS, random.Random(0).randbytes)
    store.open()
    return store


def write_messages(store, realm, name, number):
    """Submit a publication and a job with idempotency keys, and return their records."""
    frame = f"{name} {number}".encode()
    fields = {"key": f"key{number}", "key_until_ms": LATER_MS, "digest": 1000 + number, "expires_ms": LATER_MS}
    append = HistoryAppend(realm, name, frame, NOW_MS, RETENTION, retained=True, **fields)
    put = QueuePut(realm, name, frame, NOW_MS, due_ms=NOW_MS + number, ordering_key="customer", **fields)
    store.history.append([append], ignore)
    store.queues.put([put], ignore)
    return append, put


def create_store(path):
    store = open_store(path)
    for session, realm in enumerate(REALMS, 1):
        for name in NAMES:
            for number in range(3):
                write_messages(store, realm, name, number)
            store.history.append([HistoryAppend(realm, name, b"one", NOW_MS, RETENTION, more=[b"two"])], ignore)
            for number, action in enumerate((RETRY, DEAD), 1):
                store.queues.settle([QueueSettlement(realm, name, number, action, deliveries=2, reason="failed")], None)
            store.last_values.keep([LastValue(realm, f"state.{name}", b"on", NOW_MS, LATER_MS)], ignore)

        store.history.purge(realm, "purged", ignore)
        store.queues.purge(realm, "purged", dead=False, done=ignore)
        store.queues.pause(realm, "mails", paused=True, done=ignore)
        store.presence.seen([(realm, "ann", NOW_MS)])
        owner = "mqtt", realm, "ann", "phone"
        messages = [(1, b"first"), (2, b"second")]
        store.sessions.change([SessionChange(session, owner, {"core": b"state"}, messages, ends_ms=LATER_MS)], ignore)
    store.presence.flush()
    store.run_once()

    connection = store.writer.connection
    # The size of this random number would move the data that a seed selects.
    connection.execute("UPDATE counters SET value = 1000 WHERE name = ?", (PURGE_COUNTER,))
    for table in TABLES:
        assert connection.execute(f"SELECT 1 FROM {table}").fetchone(), f"table {table} is empty"
    store.stop()


def observe(path):
    """Return the results of reading everything in the store, repeating an old write and making a new one."""
    store = open_store(path)
    try:
        results = [store.last_values.take(), store.sessions.take()]
        results += [list(store.writer.connection.execute(f"SELECT * FROM {table}")) for table in TABLES]

        store.queues.states(results.append)
        for realm in REALMS:
            store.presence.last_seen(realm, "ann", results.append)
            for name in NAMES:
                for number in (0, 99):
                    results += write_messages(store, realm, name, number)
                store.history.read(HistoryQuery(realm, name, limit=100), results.append)
                for dead in (False, True):
                    store.queues.load(realm, name, after=0, limit=100, dead=dead, done=results.append)
        store.tick()
        store.run_once()
        return repr([*results, store.damage])
    finally:
        store.stop()


def is_reported(path):
    try:
        return bool(check_file(str(path)).problems)
    except (sqlite3.Error, ConfigError):
        return True


def classify(path, expected):
    if is_reported(path):
        return "reported"
    try:
        return "harmless" if observe(path) == expected else "unreported change"
    except (sqlite3.Error, ConfigError, StoreFailed) as error:
        return f"unreported failure: {error}"


def run(flips, seed):
    """Return the number of flips with each outcome. A wrong outcome includes the position of its flip."""
    rng = random.Random(seed)
    outcomes = Counter()
    with TemporaryDirectory() as directory:
        path = Path(directory, "relay.db")
        create_store(path)
        intact = path.read_bytes()
        # Without its original rollback marker, the file would count as a copy and get new epochs.
        (marker,) = path.parent.glob(f"*{MARKER_SUFFIX}*")
        saved_marker = path.with_name("marker")
        saved_marker.hardlink_to(marker)
        assert not is_reported(path), "the intact store fails its check"
        expected = observe(path)

        positions = [position for position in range(len(intact)) if any(intact[position : position + 3])]
        for choice in rng.sample(range(8 * len(positions)), flips):
            index, bit = divmod(choice, 8)
            position = positions[index]
            damaged = bytearray(intact)
            damaged[position] ^= 1 << bit
            for file in list(path.parent.glob(f"{path.name}*")):
                file.unlink()
            marker.hardlink_to(saved_marker)
            path.write_bytes(damaged)

            outcome = classify(path, expected)
            if outcome.startswith("unreported"):
                outcome += f" (bit {bit} of byte {position}, after {intact[max(0, position - 30) : position]})"
            outcomes[outcome] += 1
    return outcomes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--flips", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    outcomes = run(options.flips, options.seed)
    for outcome, count in outcomes.most_common():
        print(count, outcome)
    return 0 if outcomes.keys() <= {"reported", "harmless"} else 1


if __name__ == "__main__":
    sys.exit(main())
