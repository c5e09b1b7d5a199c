"""The section ``redis`` of the configuration: a Redis that nodes share."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.auth import EVERYTHING, Permit
from relay.config.cluster import ClusterMessages
from relay.config.types import Name, PositiveSeconds, Secret, Section, Text


class RedisUsers(Section, frozen=True, kw_only=True):
    """Users whose channels, or passwords, a back end keeps in the Redis."""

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
            description="the user's password is the text `PREFIXUSER`, for example `cable-user-auth:ann`; then who "
            "names a user needs it. Empty: not read"
        ),
    ] = ""
    realm: Annotated[Name, Meta(description="the realm of these users")] = "default"
    follow_s: Annotated[
        PositiveSeconds, Meta(description="changes of a connected user's channels count within this time")
    ] = 5.0
    permissions: Annotated[Permit, Meta(description="what users with a password of `auth_prefix` may do")] = EVERYTHING


class Redis(Section, frozen=True, kw_only=True):
    """A Redis 6.2 or newer; `docs/bridges.md`.

    Nodes without the section `cluster` exchange messages by it. Nodes with one may take `users` from it.
    """

    address: Annotated[
        Text,
        Meta(
            description="where it is, a Twisted client endpoint string: `tcp:10.0.0.5:6379`, `tls:redis.example:6380`, "
            "`unix:/run/redis/redis.sock`. With `sentinels` only its kind and options count"
        ),
    ] = "tcp:127.0.0.1:6379"
    sentinels: Annotated[
        tuple[Text, ...], Meta(description="`HOST:PORT` of each Sentinel; they say where the primary is")
    ] = ()
    service: Annotated[Name, Meta(description="the name under which the Sentinels know the primary")] = "mymaster"
    username: Annotated[str, Meta(description="user name (Redis ACL); empty: the default user")] = ""
    password: Annotated[Secret, Meta(description="password; empty: none")] = ""
    database: Annotated[int, Meta(ge=0, le=65_535, description="number of the database")] = 0
    prefix: Annotated[
        Name, Meta(description="prefix of all keys and channels in the Redis; nodes with the same prefix work together")
    ] = "relay"
    nodes_max: Annotated[
        int, Meta(gt=0, le=1024, description="other nodes with which this one exchanges messages; more are left out")
    ] = 64
    messages: ClusterMessages = ClusterMessages()
    users: Annotated[
        RedisUsers | None, Meta(description="take channels and passwords of users from the Redis, as Cable keeps them")
    ] = None
    silent_s: Annotated[PositiveSeconds, Meta(description="relay reconnects after this long without an answer")] = 5.0
