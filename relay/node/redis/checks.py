"""Checks that Redis can do what the configuration needs, in a running node and for ``relay config check --connect``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import RedisError, ResponseError

from relay.config import Config
from relay.config.redis import RedisUsers
from relay.errors import Unavailable
from relay.interfaces.problems import Problem
from relay.node.checks.findings import Findings
from relay.node.redis.storage import RedisClientService, client_for, has_histories, key_prefix
from relay.node.service import NodeService, NodeServices
from relay.redis import requirements
from relay.redis.client import RedisClient
from relay.redis.connection import RedisConnection
from relay.redis.durability import describe_missing_sync, describe_risks
from relay.redis.requirements import Access
from relay.util.reactor_interface import IReactor

log = Logger()

RECHECK_S: Final = 5.0
RECHECK_DURABILITY_S: Final = 60.0
POLL_S: Final = 0.02
NO_INFO: Final = (
    "Redis does not permit INFO, so a restart cannot be detected; all histories therefore get a new epoch whenever a "
    "node connects, and returning clients get `recovered: false`; add +info to relay's ACL user"
)
NO_TIME: Final = "Redis does not tell its time, so this node's clock decides expiry; add +time to relay's ACL user"
NO_WAIT: Final = (
    "Redis has replicas but refuses WAIT, so a failover can lose acknowledged writes; add +wait to relay's ACL user, "
    "or accept that with `redis.wait_replicas: 0`"
)


class RedisCheck:
    """One check of the Redis of ``config``. It has connections of its own, because it subscribes on them.

    Attributes:
        durability_risks: The warnings that Redis may evict data, or does not sync its writes to disk.
    """

    def __init__(self, config: Config, reactor: IReactor) -> None:
        assert config.redis is not None
        self.durability_risks: list[str] = []
        self._settings = config.redis
        self._reactor = reactor
        self._prefix = f"{key_prefix(config.redis)}:"
        # A cluster or mesh uses Redis only as a directory of users.
        self._links_nodes = config.cluster is None and config.mesh is None
        self._has_store = config.store.kind == "redis"
        self._has_histories = self._links_nodes and has_histories(config)
        self._client: RedisClient = client_for(config.redis, reactor, writes=self._links_nodes)

    async def run(self) -> Findings:
        """Return what is missing. Raises ``Unavailable`` if Redis cannot be reached."""
        self._client.start()
        try:
            await self._wait_for_connection()
            return await self._examine()
        except RedisError as error:
            raise Unavailable(f"cannot use Redis: {error}; check the server and the redis settings") from None
        finally:
            self._client.stop()

    async def _wait_for_connection(self) -> None:
        attempts = 1 + len(self._settings.seeds) + len(self._settings.sentinels)
        deadline = self._reactor.seconds() + attempts * self._client.timeout_s + 1
        while not self._client.up:
            has_failed = attempts == 1 and self._client.error
            if has_failed or self._reactor.seconds() > deadline:
                raise RedisError(self._client.error or "no answer")
            await deferLater(self._reactor, POLL_S)

    async def _examine(self) -> Findings:
        script_errors = []
        if self._has_histories:
            script_errors = await requirements.check_scripts(self._client, self._prefix, self._has_store)

        # The servers of a cluster have their own versions and ACLs.
        findings = Findings()
        for primary in self._client.primaries:
            findings.warnings += await self._find_warnings(primary)
            findings.errors += self._check_info(primary)
            for access in self._needed_access():
                findings.errors += await requirements.check_access(primary, access)
        # A missing permission also fails the script, with a less helpful message.
        return Findings(_unique(findings.errors or script_errors), _unique(findings.warnings))

    def _check_info(self, primary: RedisConnection) -> Iterator[str]:
        if not self._links_nodes or not primary.info:
            return
        yield from requirements.check_version(primary.info)
        needed = self._settings.wait_replicas
        if needed == "connected":
            return
        replicas = int(primary.info.get("connected_slaves", needed))
        if self._has_histories and replicas < needed:
            yield (
                f"a primary of Redis has {replicas} replicas, so writes fail; start more, or lower "
                f"redis.wait_replicas from {needed}"
            )

    async def _find_warnings(self, primary: RedisConnection) -> list[str]:
        """Describe what relay can do without."""
        if not self._has_histories:
            return []
        warnings = list(describe_risks(primary.info)) if self._has_store else []
        if self._settings.expect_sync:
            appendfsync = await _read_appendfsync(primary)
            if warning := describe_missing_sync(primary.info, appendfsync, self._settings.wait_aof):
                warnings.append(warning)
        self.durability_risks = _unique([*self.durability_risks, *warnings])

        if self._settings.wait_replicas == "connected" and primary.replicas.required_count:
            if await requirements.find_refusals(primary, Access(self._prefix, requirements.WAIT_REPLICAS)):
                warnings.append(NO_WAIT)
        if not primary.info:
            warnings.append(NO_INFO)
        if primary.server_clock.offset_s is None:
            warnings.append(NO_TIME)
        return warnings

    def _needed_access(self) -> Iterator[Access]:
        if self._settings.users is not None:
            yield from self._access_to_users(self._settings.users)
        if not self._links_nodes:
            return

        is_cluster = self._client.cluster is not None
        trials: list[str] = list(requirements.LAST_SEEN)
        if self._has_histories:
            trials += requirements.HISTORIES
            if self._settings.wait_replicas not in (0, "connected"):
                trials += requirements.WAIT_REPLICAS
            if self._settings.wait_aof:
                trials += requirements.WAIT_AOF
        if self._has_store:
            trials += requirements.STORE
        trials += requirements.PUBSUB
        if is_cluster:
            trials += requirements.PUBSUB_IN_CLUSTER
        yield Access(self._prefix, trials)

    def _access_to_users(self, users: RedisUsers) -> Iterator[Access]:
        if users.auth_prefix:
            yield Access(users.auth_prefix, requirements.READING_PASSWORDS)
        if users.join_prefix:
            writes = requirements.WRITING_MEMBERSHIPS if users.write else ()
            yield Access(f"{users.join_prefix}:", requirements.READING_MEMBERSHIPS + writes)


class RedisCheckService(NodeService):
    """Checks Redis after every new connection to a primary and every reload, and again while anything is missing.

    The node stays ready, because the features that need nothing that is missing still work.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._client = node[RedisClientService].client
        self._findings = Findings()
        self._durability_risks: list[str] = []
        self._checked_logins: list[str] | None = None
        self._next_check_s = 0.0
        self._checking: Deferred[None] | None = None

    def reconfigure(self, config: Config) -> None:
        self._checked_logins = None

    def tick(self, now_s: float) -> None:
        is_checking = self._checking is not None and not self._checking.called
        if is_checking or not self.running or not self._node.owns_data or not self._client.up:
            return
        logins = [primary.login_id for primary in self._client.primaries]
        is_outdated = logins != self._checked_logins or self._findings.errors
        may_be_durable_now = self._durability_risks and now_s >= self._next_check_s + RECHECK_DURABILITY_S
        if may_be_durable_now or (is_outdated and now_s >= self._next_check_s):
            self._checked_logins = logins
            self._next_check_s = now_s + RECHECK_S
            self._checking = Deferred.fromCoroutine(self._check())
            self._checking.addErrback(_log_unless_cancelled)

    async def _check(self) -> None:
        check = RedisCheck(self._node.config, self._node.reactor)
        try:
            findings = await check.run()
        except Unavailable as error:
            # The node's own connections report an outage.
            log.debug("the check of Redis will be repeated: {error}", error=str(error))
            self._checked_logins = None
            return

        previous = self._findings
        self._findings = findings
        self._durability_risks = check.durability_risks
        for message in findings.errors:
            if message not in previous.errors:
                log.error("{message}", message=message)
        for message in findings.warnings:
            if message not in previous.warnings:
                log.warn("{message}", message=message)

    def problems(self) -> Iterator[Problem]:
        """Report what the latest check found missing, and what writes have found."""
        for message in self._findings.errors:
            yield Problem("redis", message)
        for message in self._durability_risks:
            yield Problem("durability", message)

        confirmers = [primary.confirmer for primary in self._client.primaries if primary.confirmer is not None]
        if any(confirmer.lacks_wait for confirmer in confirmers):
            yield Problem("durability", NO_WAIT)
            return
        for primary in self._client.primaries:
            if primary.protocol is not None and primary.replicas.key and primary.replicas.is_replica_missing:
                yield Problem(
                    "redis",
                    "a primary of Redis has lost its last replica, so writes fail; start one, or if it is gone for "
                    f"good, delete the key {primary.replicas.key}",
                )

    def stopService(self) -> None:
        super().stopService()
        if self._checking is not None:
            self._checking.cancel()


async def _read_appendfsync(primary: RedisConnection) -> str:
    """Return the server's setting ``appendfsync``, or "" if it does not tell, as managed services do not."""
    try:
        reply = await primary.execute("CONFIG", "GET", "appendfsync")
    except ResponseError:
        return ""
    return str(reply[1].decode()) if reply else ""


def _log_unless_cancelled(failure: Failure) -> None:
    if not failure.check(CancelledError):
        log.failure("checking Redis failed", failure)


def _unique(messages: list[str]) -> list[str]:
    return list(dict.fromkeys(messages))
