"""Checks the ``redis`` section."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any, cast

from twisted.internet.endpoints import clientFromString

from relay.config import Config
from relay.config.addresses import host_and_port
from relay.util.extras import install_hint


def check_redis(config: Config) -> Iterator[str]:
    """Check the Redis connection settings, and that they are compatible with ``cluster``, ``mesh`` and ``channels``."""
    redis, linked = config.redis, config.cluster or config.mesh
    if redis is None or linked is not None:
        for index, rule in enumerate(config.channels):
            if rule.history is not None and rule.history.kind == "redis":
                yield f"channels[{index}].history.kind: redis needs the section redis, and neither cluster nor mesh"
    if redis is None:
        return
    if linked is not None and redis.users is None:
        yield (
            "redis: in a cluster or mesh, nodes exchange messages over their own links; "
            "remove this section or set redis.users"
        )
    if find_spec("txredisapi") is None or find_spec("hiredis") is None:
        yield f"redis: txredisapi and hiredis are not installed; {install_hint('redis')}"
    if redis.username and not redis.password:
        yield "redis.password: redis.username needs a password"
    try:
        clientFromString(cast(Any, None), redis.address)  # only parses it, so no reactor is needed
    except (ValueError, TypeError, KeyError, IndexError, OSError) as error:
        yield f"redis.address: expected a client endpoint such as tcp:10.0.0.5:6379: {error}"
    for index, sentinel in enumerate(redis.sentinels):
        try:
            host_and_port(sentinel)
        except ValueError as error:
            yield f"redis.sentinels[{index}]: {error}"
