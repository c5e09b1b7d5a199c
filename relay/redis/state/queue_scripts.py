"""The Lua scripts that store one partition of the queues.

All but ``ACQUIRE`` and ``MEASURE`` are fenced. Their first two arguments are the owner's token and the number of writes
that it has sent before. Unless both match, the script fails without effect; see ``queue_partition``.

A queue's name is its realm, a zero byte and its stored name. Each queue has two lists, ``waiting`` and ``dead``.
"""

from __future__ import annotations

from typing import Final

from relay.redis.lua_files import read_lua
from relay.redis.state.keyspace import PRELUDE

# The statuses that ``PUT`` and ``PAUSE`` return.
STORED: Final = 0
DUPLICATE: Final = 1
CONFLICT: Final = 2
QUEUE_FULL: Final = 3
TOO_MANY_QUEUES: Final = 4
REDIS_FULL: Final = 5
REALM_FULL: Final = 6
NO_ROOM: Final = 7
SKIPPED: Final = 8

ACQUIRE: Final = PRELUDE + read_lua("queues/acquire")

_RECORDS: Final = PRELUDE + read_lua("queues/records")

MEASURE: Final = _RECORDS + read_lua("queues/measure")

_FENCED: Final = _RECORDS + read_lua("queues/fenced")

CONFIRM: Final = _FENCED

_WRITING: Final = _FENCED + read_lua("queues/writing")

PUT: Final = _WRITING + read_lua("queues/put")

SETTLE: Final = _WRITING + read_lua("queues/settle")

PURGE: Final = _WRITING + read_lua("queues/purge")

PAUSE: Final = _WRITING + read_lua("queues/pause")

IMPORT_KEYS: Final = _WRITING + read_lua("queues/import_keys")

COUNT_TRIMMABLE: Final = _FENCED + read_lua("queues/count_trimmable")

TRIM: Final = _WRITING + read_lua("queues/trim")

REPAIR: Final = _WRITING + read_lua("queues/repair")

LOAD: Final = _FENCED + read_lua("queues/load")

LIST: Final = _FENCED + read_lua("queues/list")
