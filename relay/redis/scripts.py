"""The Lua scripts that implement history in Redis. Each call is atomic for all nodes.

The scripts use these keys, in which NUL stands for a zero byte:

- ``PREFIX:DATABASE:h:REALM NUL CHANNEL`` is the channel's key. It is a hash with these fields:

  - ``e``, ``l``, ``b``, ``u``: the epoch, the last offset, the bytes stored, and the time of last use.
  - ``cm``, ``bm``, ``am``: the retention limits on count, bytes and age.
  - ``ro``, ``rf``, ``rt``, ``rx``: the offset, frame, time and expiry of the last value (retained message).
  - ``w``: for a session journal, the bytes that were ever written.
  - ``d``: the channel's score in ``due``.
  - ``tm``, ``td``, ``tl``: the latest time of any publication, the most by which a publication's time is before that of
    an earlier one, and the offset up to which both were measured.
  - ``ku``: when its last idempotency key expires.
  - ``tt``: the latest time of any publication that the limits have removed.

- The channel's key followed by ``NUL s`` is a stream of the publications, with their offsets as IDs. Each entry has the
  fields ``f`` (frame), ``t`` (time stored) and ``x`` (expiry).
- The channel's key followed by ``NUL EPOCH NUL KEY`` holds the offset, digest and expiry for an idempotency key.
- ``PREFIX:DATABASE:forgotten`` is a hash of 256 counters. Deleting a channel increments one of them, so that readers
  can detect the deletion. On a single server, its field ``primary`` holds the run ID, replication ID and epoch suffix
  that the latest script saw. Its field ``base`` is added to every counter, and changes with the epoch suffix.
- ``PREFIX:DATABASE:due`` is a sorted set of channels' keys, by the time at which the sweeper must visit them.
- ``PREFIX:DATABASE:purged`` is a sorted set of the keys of the channels that were purged, or deleted as idle, by
  the time of their latest publication.
- ``PREFIX:DATABASE:logins`` is a sorted set of the latest connections that may not call INFO.
- ``PREFIX:DATABASE:lineage`` holds the replication ID that the Redis server had when these scripts first ran. A
  server gets a new replication ID whenever it restarts or is promoted to primary, so a mismatch reveals either event.

In a Redis Cluster, channels are divided into partitions, and ``PREFIX:DATABASE:{PARTITION}`` takes the place of
``PREFIX:DATABASE``. The braces are a hash tag, which puts all keys of a partition in one slot. A sharded database
behind one address is treated as a single server, but its keys are those of partition 0. It refuses the keys without a
tag, so it cannot hold any histories under them.

No script may run while its partition is partly migrated between two servers. While a slot is migrating, Redis rejects
any command whose keys are not all present on one server. To trigger this check, every script declares both the
``lineage`` and the ``forgotten`` key. ``lineage`` is never created in a cluster, so it is always missing. Redis
therefore rejects the script, and ``RedisCluster`` retries it until the migration has finished.

Times are Unix time in milliseconds, which the caller takes from ``RedisClock``. The last argument of every script is
the result of ``RedisClient.replication_id``.
"""

from __future__ import annotations

from typing import Final

from relay.redis.lua_files import read_lua

REPLICATION_ID: Final = read_lua("replication_id")

COMMON: Final = REPLICATION_ID + read_lua("history/common")

JOURNAL_FUNCTIONS: Final = read_lua("history/journal_functions")
"""The functions that select the entries of a session journal. See ``state.journal_feed``."""

APPEND: Final = COMMON + JOURNAL_FUNCTIONS + read_lua("history/append")
"""The script that stores and publishes a batch of publications.

Its arguments are the batch (in MessagePack), the key prefix, the server's run ID, the idle time, the pub/sub channel,
the epoch for new channels, and 1 to publish on a separate pub/sub channel for each channel too.

The frames follow as separate arguments, because the MessagePack library in Redis has no
binary type. Each row of the batch holds the arguments of the Lua function ``append``, in which ``first`` and ``last``
are the positions of the row's frames among the script's arguments.

It returns the first offset, the epoch and the status of each row, in MessagePack.
"""
FIRST_FRAME_POSITION: Final = 8

# The statuses that ``APPEND`` returns.
STORED: Final = 0
DUPLICATE: Final = 1
CONFLICT: Final = 2
REALM_FULL: Final = 3
FAILED: Final = 4
"""Redis rejected one of the row's commands. Its error message takes the place of the epoch."""
SKIPPED: Final = 5
"""The row follows one that has to be sent again."""
NO_ROOM: Final = 6

READ: Final = COMMON + read_lua("history/read")
"""The script that reads one page of a channel's history.

Its arguments are the channel's key, the current time, the idle time, the server's run ID, the exclusive bounds on
offsets, the earliest publication time, the maximum count, the maximum size, 1 to read backwards, the channel's field in
``forgotten``, and a random number for a new ``base``.

It examines a limited number of entries. The last item of its reply is the offset at which that stopped it, or 0.
"""

SWEEP: Final = COMMON + read_lua("history/sweep")
"""The script that deletes a limited amount of what has expired in some channels, and schedules their next visits.

Its arguments are those of ``MEASURE``. It returns 1 if it reached its limit, and the errors of damaged channels.
"""

MEASURE: Final = COMMON + read_lua("history/measure")
"""The script that returns the number of publications and their size in bytes, for each of some channels.

Its arguments are the channels' keys with their fields in ``forgotten`` (in MessagePack), the time and the idle time.
"""

PURGE: Final = COMMON + read_lua("history/purge")
"""The script that deletes a channel's history. Its arguments are the channel's key and its field in ``forgotten``."""

PURGED_MAX: Final = 4096
"""The size to which the Lua function ``delete_channel`` trims ``purged``."""

FIND_PURGED: Final = COMMON + read_lua("history/find_purged")
"""The script that returns the keys and scores in ``purged``. Its argument is the earliest score."""

CONFIRM: Final = COMMON + read_lua("history/confirm")
"""The script that makes a write for WAIT to cover. Its arguments are a channel's key and the server's run ID."""
