"""Checks the ``redis`` section."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

from relay.config import Config
from relay.config._server_address import TlsParameters, parse_endpoint
from relay.config.addresses import host_and_port
from relay.config.redis import Redis
from relay.node.checks.common import MissingResource
from relay.util.client_tls import TlsContext
from relay.util.dialer import describe_unusable_endpoint
from relay.util.extras import install_hint


def check_redis(config: Config) -> Iterator[str]:
    """Check the Redis connection settings, and that they are compatible with ``cluster``, ``mesh`` and ``channels``."""
    redis = config.redis
    linked = config.cluster or config.mesh
    if redis is None or linked is not None:
        for index, rule in enumerate(config.channels):
            if rule.history is not None and rule.history.kind == "redis":
                yield f"channels[{index}].history.kind: redis needs the section redis, and neither cluster nor mesh"
    if config.store.kind == "redis":
        yield from _check_store(config)
    if redis is None:
        return

    if linked is not None and redis.users is None:
        yield (
            "redis: in a cluster or mesh, nodes exchange messages over their own links; "
            "remove this section or set redis.users"
        )
    if find_spec("txredisapi") is None or find_spec("hiredis") is None:
        yield MissingResource(f"redis: txredisapi and hiredis are not installed; {install_hint('redis')}")

    if redis.username and not redis.password:
        yield "redis.password: redis.username needs a password"
    reason = describe_unusable_endpoint(str(redis.address))
    if reason:
        yield f"redis.address: expected a URL such as redis://HOST:6379, or an endpoint such as tcp:HOST:6379: {reason}"
    elif redis.ca:
        yield from _check_ca(redis)

    if redis.sentinel_username and not redis.sentinel_password:
        yield "redis.sentinel_password: redis.sentinel_username needs a password"
    if redis.seeds and redis.sentinels:
        yield "redis.seeds: a Redis Cluster does not use Sentinels; remove redis.seeds or redis.sentinels"
    for setting, addresses in (("sentinels", redis.sentinels), ("seeds", redis.seeds)):
        for index, address in enumerate(addresses):
            try:
                host_and_port(address)
            except ValueError as error:
                yield f"redis.{setting}[{index}]: {error}"


def _check_ca(redis: Redis) -> Iterator[str]:
    tls = parse_endpoint(str(redis.address)).tls
    if tls is None and not redis.sentinel_tls:
        yield "redis.ca: has no effect without TLS; start redis.address with rediss:// or tls:"
    try:
        TlsContext(TlsParameters(ca=redis.ca))
    except (OSError, ValueError) as error:
        yield MissingResource(f"redis.ca: {error}")


def _check_store(config: Config) -> Iterator[str]:
    if config.redis is None:
        yield "store.kind: redis needs the section redis"
    for name in ("cluster", "mesh", "bus"):
        if getattr(config, name) is not None:
            yield f"store.kind: redis cannot be combined with the {name} section; remove that section"
