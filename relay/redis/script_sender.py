"""Sends Lua scripts by their digests (EVALSHA), without letting a retry change the order of commands.

Redis can forget a script at any time: SCRIPT FLUSH, an eviction, a restart, or a proxy's switch to another server. It
then answers NOSCRIPT, and runs the commands behind that one as usual. Even a second call of the same script can
succeed, because another node may have loaded it in between.

Invariant:
    No command is sent while an EVALSHA with the same key is unanswered. A refused EVALSHA has had no effect, so it can
    be repeated with the script's text, and nothing has overtaken it.

The commands that have waited are sent together, so none waits for more than one call. Only the last of them can use a
digest. A caller with many calls for one key should therefore merge them, as ``RedisHistory`` does.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure
from txredisapi import ResponseError

from relay.redis.connection import NotSent, Word

WAITING_MAX: Final = 100_000
"""The number of commands that may wait for one key."""

Send = Callable[[str, tuple[Word, ...], bool], Deferred[Any]]
"""Sends a command, given its key, its words and whether it is durable. Commands with the same key must run in order."""


class _Command(NamedTuple):
    words: tuple[Word, ...]
    durable: bool
    result: Deferred[Any]


class ScriptSender:
    """Passes commands to ``send``, and replaces EVAL with EVALSHA once a script's text has been sent."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._digests: dict[Word, str] = {}
        """The digest of each script that has been sent. Scripts are constants, so there are few."""
        self._waiting: dict[str, deque[_Command]] = {}
        """For each key with an unanswered EVALSHA, the commands behind it."""
        self._drain_waiters: list[Deferred[None]] = []

    def execute(self, key: str, words: tuple[Word, ...], durable: bool) -> Deferred[Any]:
        """Send a command after the earlier ones with the same key, and return its reply."""
        waiting = self._waiting.get(key)
        if waiting is None and words[0] != "EVAL":
            return self._send(key, words, durable)
        if waiting is not None and len(waiting) >= WAITING_MAX:
            return fail(NotSent("too many commands are waiting for Redis; try again later"))

        command = _Command(words, durable, Deferred())
        if waiting is None:
            self._waiting[key] = deque((command,))
            self._send_waiting(key)
        else:
            waiting.append(command)
        return command.result

    def drain(self) -> Deferred[None]:
        """Return a Deferred that fires when no command is waiting, or could need to be repeated."""
        if not self._waiting:
            return succeed(None)
        self._drain_waiters.append(Deferred(self._drain_waiters.remove))
        return self._drain_waiters[-1]

    def _send_waiting(self, key: str) -> None:
        # The key stays in ``_waiting`` meanwhile, because a command that fails at once can make its caller add another.
        waiting = self._waiting[key]
        while waiting:
            command = waiting.popleft()
            digest = self._find_digest(command.words)
            if digest and not waiting:
                reply = self._send(key, ("EVALSHA", digest, *command.words[2:]), command.durable)
                reply.addBoth(self._digest_answered, key, command)
                return
            self._send(key, command.words, command.durable).chainDeferred(command.result)

        del self._waiting[key]
        while self._drain_waiters and not self._waiting:
            self._drain_waiters.pop().callback(None)

    def _find_digest(self, words: tuple[Word, ...]) -> str:
        """Return the digest by which a command can be sent, or "" if it must be sent as it is."""
        if words[0] != "EVAL":
            return ""
        script = words[1]
        digest = self._digests.get(script, "")
        if not digest:
            assert isinstance(script, str)
            self._digests[script] = hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()
        return digest

    def _digest_answered(self, reply: object, key: str, command: _Command) -> None:
        # After any other error, the script may have run in part.
        if isinstance(reply, Failure) and reply.check(ResponseError) and reply.getErrorMessage().startswith("NOSCRIPT"):
            self._send(key, command.words, command.durable).chainDeferred(command.result)
        else:
            command.result.callback(reply)
        self._send_waiting(key)
