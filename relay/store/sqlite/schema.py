"""The schema of the SQLite store, and its migrations.

::

    table             key                                   contents
    realms            id; name                              a small number for each realm
    channel_names     realm, name                           a number for each channel, never reused
    channels          realm, channel                        epoch, highest offset, totals, retention
    publications      realm, channel, offset; id            frames, several to a row (see ``packing``)
    retained          realm, channel                        last values of channels with history
    last_values       realm, channel name                   last values of channels without history
    sessions          id                                    persistent sessions
    session_parts     session, part                         their state
    session_messages  session, place                        their undelivered messages, as frame IDs
    session_frames    id                                    those frames, with reference counts
    queue_names       realm, name                           a number for each queue, never reused
    queues            realm, queue                          highest number, totals, generations, paused flag
    messages          realm, queue, generation, number; id  waiting messages
    last_errors       message                               why they last failed (see ``last_errors``)
    dead              realm, queue, generation, number; id  dead letters, with the reason
    keys              realm, owner, key                     idempotency keys: position, expiry, digest
    users             realm, user                           last-seen times
    garbage           realm, kind, owner                    purged data awaiting incremental deletion
    counters          name                                  the next realm, channel or queue number, and others

Every row with a frame or a session part also has a checksum (see ``checksums``). The other values are stored twice
(see ``metadata``).

The keys that are used for lookups start with the realm. The indexes on time do not, because they are used for trimming,
which covers all realms at once.

Frames are stored in order of arrival, by ``id``, and are found through an index. Schema version 1 stored them by
channel instead. A commit to 100 channels then wrote one page per channel, which was six times as much data and took
three times as long.

The highest offset or message number is stored separately, so that trimming and expiry never cause it to be reused.

To purge a queue, the store increments the queue's generation number, which hides all older messages. To purge a
channel, it stops using the channel's number. In both cases, the purge is one small write however much data there was,
and the rows are deleted later.

``PRAGMA application_id`` identifies a file as a relay store, and ``PRAGMA user_version`` holds its schema version.
"""

from __future__ import annotations

from typing import Final

from relay.store.sqlite import checksums

APPLICATION_ID: Final = 0x524C5953
""""RLYS" in ASCII."""
VERSION: Final = 6

PUBLICATIONS: Final = "publications"
MESSAGES: Final = "messages"
DEAD_MESSAGES: Final = "dead"
PURGE_COUNTER: Final = "forgotten"
"""The name of the base value for the counts of deleted channels (see ``relay.store.purge_counters``).

Deleting a channel increments the counter ``forgotten.N``, where N is a hash of the channel's realm and name. The count
that is reported for a channel is that counter plus the base value, which all channels share.

The base value is initially random, so that clients can tell if the file is lost and replaced by a new one.
"""

TABLES: Final = (
    "realms",
    "channel_names",
    "channels",
    "publications",
    "retained",
    "last_values",
    "queue_names",
    "queues",
    "messages",
    "dead",
    "keys",
    "users",
    "garbage",
    "counters",
    "sessions",
    "session_parts",
    "session_messages",
    "session_frames",
)

_CHANNELS: Final = """
CREATE TABLE channels (
    realm INTEGER NOT NULL, channel INTEGER NOT NULL, epoch TEXT NOT NULL, last INTEGER NOT NULL,
    kept INTEGER NOT NULL, bytes INTEGER NOT NULL, retained_bytes INTEGER NOT NULL, used_ms INTEGER NOT NULL,
    messages_max INTEGER NOT NULL, bytes_max INTEGER NOT NULL, age_ms_max INTEGER NOT NULL,
    PRIMARY KEY (realm, channel)
) WITHOUT ROWID;
CREATE TABLE retained (
    realm INTEGER NOT NULL, channel INTEGER NOT NULL, offset INTEGER NOT NULL, at_ms INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL, frame BLOB NOT NULL, PRIMARY KEY (realm, channel)
) WITHOUT ROWID;
CREATE INDEX retained_expiring ON retained (expires_ms) WHERE expires_ms > 0;
"""
_FRAMES: Final = """
CREATE TABLE publications (
    id INTEGER PRIMARY KEY, realm INTEGER NOT NULL, channel INTEGER NOT NULL, offset INTEGER NOT NULL,
    at_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL, frame BLOB NOT NULL
);
CREATE UNIQUE INDEX publications_by_offset ON publications (realm, channel, offset);
CREATE INDEX publications_expiring ON publications (expires_ms) WHERE expires_ms > 0;
CREATE TABLE messages (
    id INTEGER PRIMARY KEY, realm INTEGER NOT NULL, queue INTEGER NOT NULL, generation INTEGER NOT NULL,
    number INTEGER NOT NULL, at_ms INTEGER NOT NULL, due_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL,
    priority INTEGER NOT NULL, deliveries INTEGER NOT NULL, ordering_key TEXT NOT NULL, frame BLOB NOT NULL
);
CREATE UNIQUE INDEX messages_by_number ON messages (realm, queue, generation, number);
CREATE INDEX messages_expiring ON messages (expires_ms) WHERE expires_ms > 0;
CREATE TABLE dead (
    id INTEGER PRIMARY KEY, realm INTEGER NOT NULL, queue INTEGER NOT NULL, generation INTEGER NOT NULL,
    number INTEGER NOT NULL, at_ms INTEGER NOT NULL, due_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL,
    priority INTEGER NOT NULL, deliveries INTEGER NOT NULL, ordering_key TEXT NOT NULL, frame BLOB NOT NULL,
    reason TEXT NOT NULL
);
CREATE UNIQUE INDEX dead_by_number ON dead (realm, queue, generation, number);
"""
_OTHERS: Final = """
CREATE TABLE realms (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE);
CREATE TABLE channel_names (
    realm INTEGER NOT NULL, name TEXT NOT NULL, channel INTEGER NOT NULL, PRIMARY KEY (realm, name)
) WITHOUT ROWID;
CREATE UNIQUE INDEX channel_numbers ON channel_names (realm, channel);
CREATE TABLE queue_names (
    realm INTEGER NOT NULL, name TEXT NOT NULL, queue INTEGER NOT NULL, PRIMARY KEY (realm, name)
) WITHOUT ROWID;
CREATE TABLE queues (
    realm INTEGER NOT NULL, queue INTEGER NOT NULL, last INTEGER NOT NULL, waiting INTEGER NOT NULL,
    waiting_bytes INTEGER NOT NULL, dead INTEGER NOT NULL, dead_bytes INTEGER NOT NULL,
    generation INTEGER NOT NULL, dead_generation INTEGER NOT NULL, paused INTEGER NOT NULL,
    PRIMARY KEY (realm, queue)
) WITHOUT ROWID;
CREATE TABLE keys (
    realm INTEGER NOT NULL, owner INTEGER NOT NULL, key TEXT NOT NULL, place INTEGER NOT NULL,
    until_ms INTEGER NOT NULL, digest INTEGER NOT NULL DEFAULT 0, PRIMARY KEY (realm, owner, key)
) WITHOUT ROWID;
CREATE INDEX keys_by_age ON keys (until_ms);
CREATE TABLE users (
    realm INTEGER NOT NULL, user TEXT NOT NULL, seen_ms INTEGER NOT NULL, PRIMARY KEY (realm, user)
) WITHOUT ROWID;
CREATE INDEX users_by_age ON users (realm, seen_ms);
CREATE TABLE garbage (
    realm INTEGER NOT NULL, kind TEXT NOT NULL, owner INTEGER NOT NULL, generation INTEGER NOT NULL,
    PRIMARY KEY (realm, kind, owner)
) WITHOUT ROWID;
CREATE TABLE counters (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
INSERT INTO counters VALUES ('number', 1);
"""
_LAST_VALUES: Final = """
CREATE TABLE IF NOT EXISTS last_values (
    realm INTEGER NOT NULL, channel TEXT NOT NULL, at_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL,
    frame BLOB NOT NULL, PRIMARY KEY (realm, channel)
) WITHOUT ROWID;
"""
_SESSIONS: Final = """
CREATE TABLE IF NOT EXISTS sessions (
    id INTEGER PRIMARY KEY, dialect TEXT NOT NULL, realm TEXT NOT NULL, user TEXT NOT NULL, device TEXT NOT NULL,
    ends_ms INTEGER NOT NULL
);
CREATE TABLE IF NOT EXISTS session_parts (
    session INTEGER NOT NULL, part TEXT NOT NULL, value BLOB NOT NULL, PRIMARY KEY (session, part)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS session_messages (
    session INTEGER NOT NULL, place INTEGER NOT NULL, frame INTEGER NOT NULL, PRIMARY KEY (session, place)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS session_frames (id INTEGER PRIMARY KEY, refs INTEGER NOT NULL, frame BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS session_frames_unwanted ON session_frames (refs) WHERE refs <= 0;
"""
_INIT_FORGOTTEN: Final = f"INSERT INTO counters VALUES ('{PURGE_COUNTER}', 1 + abs(random() % 4294967296));"
_CHECKSUMS: Final = "".join(
    f"ALTER TABLE {table.name} ADD COLUMN checksum INTEGER NOT NULL DEFAULT {checksums.MISSING};"
    for table in checksums.TABLES
)
_PACKING: Final = "ALTER TABLE publications ADD COLUMN more INTEGER NOT NULL DEFAULT 0;"
_BACKFILL: Final = "".join(
    f"REPLACE INTO counters SELECT '{checksums.BACKFILL}{table.name}', 0 FROM {table.name} LIMIT 1;"
    for table in checksums.TABLES
)
SCHEMA: Final = _CHANNELS + _FRAMES + _OTHERS + _LAST_VALUES + _SESSIONS + _CHECKSUMS + _PACKING + _INIT_FORGOTTEN

MIGRATIONS: Final = {
    # Version 1 clustered frames by channel and queue, had no per-channel totals or last values, and derived the highest
    # offset from the stored publications. An empty channel therefore gets a new epoch.
    1: f"""
    ALTER TABLE channels RENAME TO channels_1;
    ALTER TABLE publications RENAME TO publications_1;
    ALTER TABLE messages RENAME TO messages_1;
    ALTER TABLE dead RENAME TO dead_1;
    DROP INDEX publications_expiring;
    DROP INDEX messages_expiring;
    {_CHANNELS}
    {_FRAMES}
    INSERT INTO publications (realm, channel, offset, at_ms, expires_ms, frame)
        SELECT * FROM publications_1 ORDER BY at_ms, realm, channel, offset;
    INSERT INTO messages
        (realm, queue, generation, number, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame)
        SELECT * FROM messages_1 ORDER BY at_ms, realm, queue, generation, number;
    INSERT INTO dead
        (realm, queue, generation, number, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame, reason)
        SELECT * FROM dead_1;
    INSERT INTO channels
        SELECT c.realm, c.channel, c.epoch, max(p.offset), count(*), sum(length(p.frame)), 0, max(p.at_ms),
            c.messages_max, c.bytes_max, c.age_ms_max
        FROM channels_1 c JOIN publications_1 p ON p.realm = c.realm AND p.channel = c.channel
        GROUP BY c.realm, c.channel;
    DELETE FROM channel_names WHERE NOT EXISTS (
        SELECT 1 FROM channels c WHERE c.realm = channel_names.realm AND c.channel = channel_names.channel
    );
    DROP TABLE channels_1;
    DROP TABLE publications_1;
    DROP TABLE messages_1;
    DROP TABLE dead_1;
    {_INIT_FORGOTTEN}
    """,
    # Version 2 stored no content digest with idempotency keys.
    2: "ALTER TABLE keys ADD COLUMN digest INTEGER NOT NULL DEFAULT 0;",
    # Version 3 had no sessions, and stored last values only for channels with history.
    3: _LAST_VALUES + _SESSIONS,
    # Version 4 had no checksums. Adding a column rewrites no rows, so this takes the same time for any file.
    4: _CHECKSUMS + _BACKFILL,
    # Version 5 had no packed rows.
    5: _PACKING,
}
"""Maps version N to the SQL that migrates it to version N + 1."""
