"""Settings for a Redis server or cluster that nodes share: the ``redis`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._credentials import AuthRole
from relay.config._local_access import LocalAccess
from relay.config._markers import DIALED, INPUT_PATH, NOT_PRIVATE
from relay.config.auth import NOTHING, Permit
from relay.config.cluster import ClusterKeys, ClusterMessages
from relay.config.types import Name, PositiveSeconds, Seconds, Secret, SecretRef, Section, Text


class RedisUsers(Section, frozen=True, kw_only=True):
    """Reads users' channels and passwords from Redis, where a back end maintains them."""

    join_prefix: Annotated[
        str,
        Meta(
            description="the user's channels are the hash `PREFIX:USER`, channel → role; with the default this is "
            "`cable-user-join::ann`. Empty: not read"
        ),
    ] = "cable-user-join:"
    auth_prefix: Annotated[
        str,
        Meta(
            description="a user's password is the string at the key `PREFIXUSER`, for example `cable-user-auth:ann`; "
            "clients that give a user name must then supply it. Empty: not read"
        ),
    ] = ""
    write: Annotated[
        bool, Meta(description="Cable's API updates the hashes when it joins or leaves channels, and lists them")
    ] = False
    realm: Annotated[Name, Meta(description="the realm of these users")] = "default"
    follow_s: Annotated[
        PositiveSeconds, Meta(description="changes to a connected user's channels take effect within this time")
    ] = 5.0
    permissions: Annotated[
        Permit, Meta(description="permissions of users who log in with a password from `auth_prefix`")
    ] = NOTHING
    authrole: AuthRole = ""


class Redis(Section, frozen=True, kw_only=True):
    """A Redis or Valkey server, or a cluster of them. See `docs/integrations/redis.md`.

    Nodes without a `cluster` section exchange messages through it. Cluster nodes can still read `users` from it.
    """

    address: Annotated[
        Text | SecretRef,
        Meta(
            description="the server's URL, such as `rediss://USER:PASSWORD@HOST:6380/2`, or a Twisted client endpoint "
            "string: `tcp:10.0.0.5:6379`, `tls:redis.example:6380`, `unix:/run/redis/redis.sock`. It may be any server "
            "of a Redis Cluster. With `sentinels`, its host and port are not used"
        ),
        DIALED,
    ] = "tcp:127.0.0.1:6379"
    ca: Annotated[
        str,
        Meta(description="PEM file with the trusted CA certificates for TLS; empty: the system's"),
        INPUT_PATH,
        NOT_PRIVATE,
    ] = ""
    seeds: Annotated[
        tuple[Text, ...],
        Meta(description="`HOST:PORT` of more servers of a Redis Cluster, which relay tries when `address` is down"),
        DIALED,
    ] = ()
    sentinels: Annotated[
        tuple[Text, ...], Meta(description="`HOST:PORT` of each Sentinel, used to locate the primary"), DIALED
    ] = ()
    service: Annotated[Name, Meta(description="the name under which the Sentinels know the primary")] = "mymaster"
    sentinel_username: Annotated[str, Meta(description="user name for the Sentinels; empty: the default user")] = ""
    sentinel_password: Annotated[Secret, Meta(description="password for the Sentinels; empty: none")] = ""
    sentinel_tls: Annotated[
        bool, Meta(description="connect to the Sentinels with TLS, using the options of `address` if it has TLS")
    ] = False
    username: Annotated[str, Meta(description="user name (Redis ACL); empty: the default user")] = ""
    password: Annotated[Secret, Meta(description="password; empty: none")] = ""
    database: Annotated[int, Meta(ge=0, le=65_535, description="number of the database")] = 0
    prefix: Annotated[
        Name, Meta(description="prefix of all keys and channels in the Redis; nodes with the same prefix work together")
    ] = "relay"
    nodes_max: Annotated[
        int,
        Meta(
            gt=0,
            le=1024,
            description="other nodes with which this one exchanges messages; any more are ignored. "
            "With `store.kind: redis`, the limit is always 1024",
        ),
    ] = 64
    messages: ClusterMessages = ClusterMessages()
    users: Annotated[
        RedisUsers | None, Meta(description="read users' channels and passwords from Redis, in Cable's format")
    ] = None
    silent_s: Annotated[PositiveSeconds, Meta(description="relay reconnects after this long without an answer")] = 5.0
    unready_after_s: Annotated[
        Seconds,
        Meta(
            description="with `store.kind: redis`, a node that has been without Redis for this long fails `/readyz` "
            "and refuses new logins with tokens or cookies; 0: never, so it may accept some that were revoked meanwhile"
        ),
    ] = 15.0
    clock_tolerance_s: Annotated[
        float,
        Meta(
            ge=0,
            le=900,
            description="while the node's clock is at most this far from Redis's, it accepts a token that is valid by "
            "either, which suits an unreliable clock in Redis; 0: only Redis's clock counts",
        ),
    ] = 0.0
    wait_replicas: Annotated[
        Literal["connected"] | Annotated[int, Meta(ge=0, le=16)],
        Meta(
            description="replicas that must have a write before relay acknowledges it; `connected`: all that are "
            "connected, and at least one if there has been one"
        ),
    ] = "connected"
    wait_aof: Annotated[
        bool,
        Meta(
            description="acknowledge a write only once the primary has synced its append-only file; needs Redis 7.2 "
            "or Valkey"
        ),
    ] = False
    expect_sync: Annotated[
        bool, Meta(description="report a problem if Redis acknowledges writes before it has synced them to its disk")
    ] = True
    keys: ClusterKeys = ClusterKeys()
    api: Annotated[
        LocalAccess,
        Meta(description="with `store.kind: redis`, who may use the key-value store; see `cluster.api`"),
    ] = "auto"
