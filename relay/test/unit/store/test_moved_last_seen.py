"""Tests how a move to Redis reads and writes last-seen times. ``test_moves`` moves them to a real Redis."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from twisted.internet.defer import fail, succeed
from twisted.trial.unittest import SynchronousTestCase
from txredisapi import ResponseError

from relay.config import Store
from relay.errors import Unavailable
from relay.node.redis.local_data import LocalData
from relay.redis.presence import RedisPresence
from relay.store.sqlite.store import SqliteStore

TIMES = [("shop", "ann", 1234)]


class LastSeenTests(SynchronousTestCase):
    def test_times_are_read_from_the_store(self):
        path = Path(self.mktemp()) / "relay.db"
        store = SqliteStore(str(path), Store(), lambda: 0, os.urandom)
        store.open()
        store.stop()
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("INSERT INTO realms (id, name) VALUES (7, 'shop')")
            connection.execute("INSERT INTO users (realm, user, seen_ms) VALUES (7, 'ann', 1234)")

        with closing(LocalData()) as data:
            data.read(path.parent, path.name)
        self.assertEqual(data.last_seen, TIMES)

    def test_import_keeps_later_times(self):
        client = Mock(execute=Mock(side_effect=lambda *words: succeed(1)))
        self.successResultOf(RedisPresence(client, "relay", 10, None).import_times(TIMES))
        client.execute.assert_any_call("relay:seen:shop", "ZADD", "relay:seen:shop", "GT", 1234, "ann")

    def test_rejected_write_fails_the_import(self):
        """Otherwise the command would retire the only copy."""
        client = Mock(execute=lambda *words: fail(ResponseError("OOM")))
        self.failureResultOf(RedisPresence(client, "relay", 10, None).import_times(TIMES), Unavailable)
