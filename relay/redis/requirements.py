"""Finds out whether a Redis has the version and the commands that relay needs, and permits it to use them.

An ACL user cannot read its own rules, so each command is tried. Redis checks the rules before it looks at a command's
arguments or redirects it to another shard, so any other error means that the command is permitted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from twisted.internet.defer import DeferredList
from twisted.python.failure import Failure
from txredisapi import ResponseError

from relay.redis.client import RedisClient
from relay.redis.connection import RedisConnection
from relay.redis.lua_files import read_lua
from relay.redis.server_clock import is_forbidden

VERSION_MIN: Final = (6, 2)
SCRIPT_CHECK: Final = read_lua("script_check")
TRIAL_NAME: Final = "relay-check-of-permissions"
SPREAD_TAGS: Final = ("a", "b", "c", "d")
"""Hash tags whose slots are in different quarters of a cluster."""

# Each trial is a command with arguments that change nothing. KEY stands for an unused key or pub/sub channel.
LAST_SEEN: Final = ("ZADD KEY XX 0 member", "ZREMRANGEBYRANK KEY 0 0", "ZSCORE KEY member")
HISTORIES: Final = (
    "EVAL return 1 KEY",
    "EVALSHA unknown 1 KEY",
    "GET KEY",
    "SET KEY value XX",
    "DEL KEY",
    "UNLINK KEY",
    "PEXPIRE KEY 1",
    "PERSIST KEY",
    "HGET KEY field",
    "HMGET KEY field",
    "HSET KEY field value invalid",
    "HDEL KEY field",
    "HINCRBY KEY field invalid",
    "XADD KEY NOMKSTREAM * field value",
    "XLEN KEY",
    "XRANGE KEY - +",
    "XREVRANGE KEY + -",
    "XTRIM KEY MAXLEN 0",
    "ZRANGE KEY 0 0",
    "ZRANGEBYSCORE KEY 0 0",
    "ZREM KEY member",
    "SCAN invalid",
)
WAIT_REPLICAS: Final = ("WAIT 0 1",)
WAIT_AOF: Final = ("WAITAOF 0 0 1",)
STORE: Final = (
    "TIME",
    "PUBSUB NUMSUB",
    "HEXISTS KEY field",
    "HGETALL KEY",
    "HKEYS KEY",
    "HLEN KEY",
    "HSCAN KEY 0",
    "HSTRLEN KEY field",
    "SISMEMBER KEY member",
    "SMEMBERS KEY",
    "SRANDMEMBER KEY",
    "SREM KEY member",
    "SSCAN KEY 0",
    "ZCARD KEY",
    "ZCOUNT KEY 0 0",
    "ZLEXCOUNT KEY - +",
    "ZRANGEBYLEX KEY - +",
    "ZREMRANGEBYSCORE KEY 0 0",
    "ZSCAN KEY 0",
    "SADD KEY member",
    "UNLINK KEY",
)
"""What ``store.kind: redis`` adds to histories. SADD always creates the key, so UNLINK comes last."""
PUBSUB: Final = ("PING", "PUBLISH KEY message", "SUBSCRIBE KEY", "UNSUBSCRIBE KEY")
"""These must follow all other trials, because a connection that fails to unsubscribe accepts no other commands."""
PUBSUB_IN_CLUSTER: Final = ("SPUBLISH KEY message", "SSUBSCRIBE KEY", "SUNSUBSCRIBE KEY")
READING_PASSWORDS: Final = ("GET KEY",)
READING_MEMBERSHIPS: Final = ("EVAL return 1 KEY", "EVALSHA unknown 1 KEY", "HGETALL KEY")
WRITING_MEMBERSHIPS: Final = ("HSET KEY field value invalid", "HDEL KEY field")


class Access(NamedTuple):
    """Trials of the commands that are used with the keys and pub/sub channels that start with ``prefix``."""

    prefix: str
    trials: Sequence[str]


def check_version(info: Mapping[str, str]) -> Iterator[str]:
    """Yield an error if the server that gave this reply to INFO is too old."""
    version = info.get("redis_version", "")
    numbers = tuple(int(number) for number in re.findall(r"\d+", version))
    if numbers and numbers < VERSION_MIN:
        yield f"Redis {version} is too old; upgrade it to 6.2 or later, or use Valkey"


async def check_access(connection: RedisConnection, access: Access) -> list[str]:
    """Try the commands, and return an error for each kind of refusal. Raises ``RedisError`` if the server is down.

    The connection must not be used for anything else afterwards, because it may be left subscribed.
    """
    refusals = await find_refusals(connection, access)
    unknown = [command for command, text in refusals.items() if not text.startswith("NOPERM")]
    denied = [command for command, text in refusals.items() if " to run the " in text]
    inaccessible = [text for command, text in refusals.items() if command not in (*unknown, *denied)]

    errors = []
    if unknown:
        errors.append(f"Redis does not have {', '.join(unknown)}; enable these commands, or use another server")
    if denied:
        rules = " ".join(f"+{command.lower()}" for command in denied)
        errors.append(f"Redis does not permit {', '.join(denied)}; add `{rules}` to relay's ACL user")
    if any("channel" not in text for text in inaccessible):
        errors.append(f"Redis does not permit relay's keys; add `~{access.prefix}*` to relay's ACL user")
    if any("channel" in text for text in inaccessible):
        errors.append(f"Redis does not permit relay's pub/sub channels; add `&{access.prefix}*` to relay's ACL user")
    return errors


async def find_refusals(connection: RedisConnection, access: Access) -> dict[str, str]:
    """Return the server's error for each command that it forbids or does not have. Raises ``RedisError``."""
    key = access.prefix + TRIAL_NAME
    replies = []
    for trial in access.trials:
        words = [key if word == "KEY" else word for word in trial.split()]
        replies.append(connection.execute(*words))
    results = await DeferredList(replies, consumeErrors=True)

    refusals = {}
    for trial, (_, result) in zip(access.trials, results, strict=True):
        if not isinstance(result, Failure):
            continue
        if not result.check(ResponseError):
            result.raiseException()
        if is_forbidden(result.value):
            command, _, _ = trial.partition(" ")
            refusals[command] = result.getErrorMessage()
    return refusals


async def check_scripts(client: RedisClient, prefix: str, needs_pubsub: bool) -> list[str]:
    """Return an error if scripts cannot do what relay's do. Raises ``RedisError`` if the server is down."""
    try:
        for tag in SPREAD_TAGS:
            key = f"{prefix}{{{tag}}}{TRIAL_NAME}"
            await client.execute(key, "EVAL", SCRIPT_CHECK, 1, key, int(needs_pubsub))
    except ResponseError as error:
        if str(error).startswith("MOVED"):
            return ["this is a Redis Cluster, which relay can detect only with INFO; add `+info` to relay's ACL user"]
        if not str(error).startswith(("ERR", "NOPERM")):
            raise  # The server is loading, busy or failing over.
        cause = str(error).partition(" script: ")[0].rstrip(".")
        return [f"Redis cannot run relay's scripts ({cause}); it must let them use undeclared keys and call PUBSUB"]
    return []
