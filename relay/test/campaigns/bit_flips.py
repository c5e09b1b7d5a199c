"""Flips single bits in a store with every kind of data, its keys and its revocations.

Each flip must be reported or harmless.

    python -m relay.test.campaigns.bit_flips --flips 1000 --seed 1

A flip is *reported* if ``relay store check`` fails. It is *harmless* if the store still opens, has the same rows, and
answers reads and writes as before. Most of a small file is padding, so only bytes near data are chosen.
"""

import argparse
import random
import sqlite3
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from relay.config.store import Store
from relay.core.auth import revocation_file
from relay.core.auth.revocation_entries import Key, Revocation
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
from relay.store import key_log
from relay.store.rollback_markers import MARKER_SUFFIX
from relay.store.sqlite.errors import StoreFailed
from relay.store.sqlite.schema import PURGE_COUNTER, TABLES
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import check_file
from relay.store.sqlite.tools.side_files import check_side_files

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
    except sqlite3.Error, ConfigError:
        return True


def classify(path, expected):
    if is_reported(path):
        return "reported"
    try:
        return "harmless" if observe(path) == expected else "unreported change"
    except (sqlite3.Error, ConfigError, StoreFailed) as error:
        return f"unreported failure: {error}"


def flip_bits(intact, flips, seed):
    """Yield up to ``flips`` different copies of ``intact`` with one flipped bit, each with a description of it."""
    positions = [position for position in range(len(intact)) if any(intact[position : position + 3])]
    bit_count = 8 * len(positions)
    for choice in random.Random(seed).sample(range(bit_count), min(flips, bit_count)):
        index, bit = divmod(choice, 8)
        position = positions[index]
        damaged = bytearray(intact)
        damaged[position] ^= 1 << bit
        yield damaged, f" (bit {bit} of byte {position}, after {intact[max(0, position - 30) : position]})"


def run(flips, seed):
    """Return the number of flips with each outcome. A wrong outcome includes the position of its flip."""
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

        for damaged, place in flip_bits(intact, flips, seed):
            for file in list(path.parent.glob(f"{path.name}*")):
                file.unlink()
            marker.hardlink_to(saved_marker)
            path.write_bytes(damaged)

            outcome = classify(path, expected)
            if outcome.startswith("unreported"):
                outcome += place
            outcomes[outcome] += 1
    return outcomes


def use_keys(path):
    """Add to the keys as a node does, and return them all."""
    with closing(key_log.KeyLogFile(str(path))) as file:
        snapshot, commands = file.read()
        if snapshot is None:
            file.append([(8, b"pay-100"), (9, b"pay-200")], snapshot=(7, b"state"))
        else:
            file.append([(8 + len(commands), b"pay-300")])
        return file.read()


def use_revocations(path):
    """Add to the revocations as a node does, and return them all."""
    file = revocation_file.RevocationFile(path.parent)
    file.read()
    logout = Revocation.of_user("shop", "ann", 1_700_000_000.5)
    file.append([Revocation(realm="shop", token="t1"), logout, Revocation.of_bucket(Key("shop", bucket=1), [logout])])
    return file.read().entries


SIDE_FILES = {key_log.FILE: use_keys, revocation_file.FILE: use_revocations}


def classify_side_file(path, expected):
    """Like ``classify``. In addition, a node must not use wrong data even if nobody runs the check."""
    try:
        is_found = bool(check_side_files(str(path.with_name("relay.db"))))
    except ConfigError:
        is_found = True
    try:
        if SIDE_FILES[path.name](path) != expected:
            return "unreported change"
    except (sqlite3.Error, ConfigError) as error:
        if not is_found:
            return f"unreported failure: {error}"
    return "reported" if is_found else "harmless"


def run_on_side_file(name, flips, seed):
    """Like ``run``, for one of ``SIDE_FILES``."""
    outcomes = Counter()
    with TemporaryDirectory() as directory:
        path = Path(directory, name)
        SIDE_FILES[name](path)
        intact = path.read_bytes()
        expected = SIDE_FILES[name](path)
        path.write_bytes(intact)
        assert classify_side_file(path, expected) == "harmless", "the intact file fails its check"

        for damaged, place in flip_bits(intact, flips, seed):
            for file in list(path.parent.iterdir()):
                file.unlink()
            path.write_bytes(damaged)
            outcome = classify_side_file(path, expected)
            if outcome.startswith("unreported"):
                outcome += f" in {name}{place}"
            outcomes[outcome] += 1
    return outcomes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--flips", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    outcomes = run(options.flips, options.seed)
    for name in SIDE_FILES:
        outcomes += run_on_side_file(name, options.flips, options.seed)
    for outcome, count in outcomes.most_common():
        print(count, outcome)
    return 0 if outcomes.keys() <= {"reported", "harmless"} else 1


if __name__ == "__main__":
    sys.exit(main())
