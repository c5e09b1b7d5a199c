"""The Lua scripts that store one partition of the persistent sessions. The first argument is always the caller's ID.

When a session is taken from its holder, its number is added to that holder's set of lost sessions. This distinguishes
it from a session that Redis has lost, which the holder should write again.
"""

from __future__ import annotations

from typing import Final

from relay.redis.lua_files import read_lua
from relay.redis.state.keyspace import PRELUDE

_COMMON: Final = PRELUDE + read_lua("sessions/common")

CHANGE: Final = _COMMON + read_lua("sessions/change")

POLL: Final = _COMMON + read_lua("sessions/poll")
"""Acknowledges the loss of some sessions. Returns the caller's latest write, more lost sessions, and all holders."""

FIND: Final = _COMMON + read_lua("sessions/find")

LIST_ORPHANS: Final = _COMMON + read_lua("sessions/list_orphans")

ADOPT: Final = _COMMON + read_lua("sessions/adopt")
