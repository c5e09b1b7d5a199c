"""A chat moderation plugin, with hooks that guard a room and rewrite publications, and procedures for moderators.

handlers: {plugins: ["chat_moderation:ChatModeration"]}      with this directory on PYTHONPATH

room.*                 unwanted words are masked, and muted users cannot publish
room.staff             only moderators can read or publish here, so nobody can subscribe to a pattern such as room.*
moderation.rooms.mute  {"user": "eve", "seconds": 60} returns when the mute ends; moderators only
moderation.rooms.muted returns the muted users

A mute is kept in memory, so it ends with a restart, and holds only in the process that took the call. With workers or
several nodes, keep mutes in the key-value store instead.
"""

from __future__ import annotations

import re
import time
from typing import Any, Final

import msgspec

from relay.app import Context
from relay.errors import ApplicationError, Denied, Refused
from relay.interfaces import IRelayPlugin, implementer
from relay.wire import kinds
from relay.wire.message import Message

# In JSON, a word can also begin right after an escape, such as that of a line break.
UNWANTED: Final = re.compile(r"(?:\b|(?<=\\[nrt]))(darn|heck)\b", re.IGNORECASE)
MODERATORS: Final = frozenset({"root"})
STAFF_ROOM: Final = "room.staff"
MUTED_MAX: Final = 10_000
NOT_A_MODERATOR: Final = 1403


class Mute(msgspec.Struct):
    """The request body of moderation.rooms.mute."""

    user: str
    seconds: float = 60.0


class Rooms:
    """Each method is a procedure, named after the prefix, the class and the method."""

    prefix = "moderation"

    def __init__(self, muted: dict[str, float]) -> None:
        self._muted = muted

    async def mute(self, ctx: Context, request: Mute) -> float:
        """Mute a user for a while. A struct that is the only argument receives the whole body."""
        if ctx.user not in MODERATORS:
            raise ApplicationError("only moderators can mute users", app_code=NOT_A_MODERATOR, outcome="not_done")
        if len(self._muted) >= MUTED_MAX:
            raise ApplicationError("too many users are muted", temporary=True, outcome="not_done")
        self._muted[request.user] = time.time() + request.seconds
        await ctx.push_user(request.user, "muted", {"by": ctx.user, "seconds": request.seconds})
        return self._muted[request.user]

    def muted(self) -> list[str]:
        """Return the muted users."""
        return sorted(self._muted)


@implementer(IRelayPlugin)
class ChatModeration:
    """The plugin. It implements only the parts of ``IRelayPlugin`` that it needs."""

    name = "moderation"
    read_names = (STAFF_ROOM, f"{STAFF_ROOM}.**")  # the channels that before_read guards

    def __init__(self) -> None:
        self._muted: dict[str, float] = {}

    def routes(self) -> list[object]:
        """Return the objects whose methods become procedures."""
        return [Rooms(self._muted)]

    def before_publish(self, session: Any, message: Message) -> Message | None:
        """Return a censored copy, or None to keep the message. This runs for every publication, so it must be fast."""
        if not message.name.startswith("room."):
            return None
        is_staff_room = message.name == STAFF_ROOM or message.name.startswith(f"{STAFF_ROOM}.")
        if is_staff_room and session.user not in MODERATORS:
            raise Denied("that room is for moderators")
        # A client may be able to clear session.user with an empty bind, but never acting_user.
        if session.identity.acting_user in self._muted:
            raise Refused("you are muted")
        if message.codec not in (kinds.TEXT, kinds.JSON):
            raise Refused("publications in rooms must be text or JSON")
        text = message.body.decode("utf-8", "replace")
        clean = UNWANTED.sub(lambda found: "*" * len(found[0]), text)
        # Messages are shared, so return a copy instead of modifying this one.
        return None if clean == text else msgspec.structs.replace(message, body=clean.encode())

    def before_read(self, session: Any, channel: str) -> None:
        """Refuse a channel's messages, history, last value and members by raising. Otherwise, return None."""
        if session.user not in MODERATORS:
            raise Denied("that room is for moderators")

    def tick(self, now_s: float) -> None:
        """Remove expired mutes. relay calls this once a second."""
        now = time.time()
        for user in [user for user, ends_at in self._muted.items() if ends_at <= now]:
            del self._muted[user]
