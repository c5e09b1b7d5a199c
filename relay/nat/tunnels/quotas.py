"""Tunnel quotas and usage accounting, per user or token."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.config.tunnels import OwnQuota, Quota, Tunnels, port_range
from relay.core.identity import Identity
from relay.core.permissions import matches_user
from relay.util.token_bucket import TokenBucket

DAY_S: Final = 86_400
BURST_S: Final = 0.25
"""The size of the burst that a rate limit allows, as a number of seconds of traffic at the limit."""

Key = tuple[str, str, str]
"""Identifies an account: the realm, the user and the token ID. The token ID is '' unless the quota is per token."""


def create_buckets(bytes_per_s: int, now: float) -> tuple[TokenBucket, TokenBucket] | None:
    """Return one token bucket per direction, or None if the rate is unlimited."""
    if not bytes_per_s:
        return None
    return TokenBucket(bytes_per_s, bytes_per_s * BURST_S, now), TokenBucket(bytes_per_s, bytes_per_s * BURST_S, now)


class Account:
    """The usage of one user or token.

    ``bytes_today`` counts bytes in both directions. ``buckets`` limits the rate to and from the tunnel client.
    """

    def __init__(self, key: Key, quota: Quota, now: float) -> None:
        self.key = key
        self.quota = quota
        self.buckets = create_buckets(quota.bytes_per_s_max, now)
        self.tunnels = self.streams = self.bytes_today = 0

    def set_quota(self, quota: Quota, now: float) -> None:
        """Switch to ``quota``."""
        if quota.bytes_per_s_max != self.quota.bytes_per_s_max:
            self.buckets = create_buckets(quota.bytes_per_s_max, now)
        self.quota = quota

    @property
    def daily_quota_error(self) -> str:
        """An error message if the daily quota is exhausted, and otherwise ''."""
        limit = self.quota.bytes_per_day_max
        if 0 < limit <= self.bytes_today:
            return f"the daily quota of {limit} bytes is used up (bytes_per_day_max)"
        return ""


class Accounts:
    """Tracks the accounts of users and tokens.

    An account is kept while it has tunnels or streams, or has used part of a daily quota.
    """

    def __init__(self, config: Tunnels) -> None:
        self.config = config
        self._accounts: dict[Key, Account] = {}
        self._day = 0

    def account_for(self, identity: Identity, now: float) -> Account:
        """Return the account for ``identity``. Anonymous sessions in a realm share one."""
        key, quota = self._find_quota(identity.realm, identity.user, identity.token_id)
        account = self._accounts.get(key)
        if account is None:
            account = self._accounts[key] = Account(key, quota, now)
        return account

    def reconfigure(self, config: Tunnels, now: float) -> None:
        """Apply new quotas without closing anything."""
        self.config = config
        for key, account in self._accounts.items():
            _, quota = self._find_quota(*key)
            account.set_quota(quota, now)

    def tick(self, unix_s: float) -> None:
        """Reset the daily usage at midnight UTC, and remove unused accounts."""
        previous_day = self._day
        self._day = int(unix_s // DAY_S)
        for key, account in list(self._accounts.items()):
            if previous_day and previous_day != self._day:
                account.bytes_today = 0
            has_daily_usage = account.bytes_today and account.quota.bytes_per_day_max
            if not (account.tunnels or account.streams or has_daily_usage):
                del self._accounts[key]

    def allowed_ports(self, quota: Quota) -> Iterator[int]:
        """Yield the public ports that ``quota`` allows."""
        if isinstance(quota, OwnQuota) and quota.ports:
            for ports in quota.ports:
                yield from port_range(ports)
            return

        reserved = [port_range(ports) for other in self.config.quotas for ports in other.ports]
        for ports in self.config.quota.ports:
            for port in port_range(ports):
                if not any(port in reserved_range for reserved_range in reserved):
                    yield port

    def allows_host(self, quota: Quota, host: str) -> bool | None:
        """Check whether tunnels under ``quota`` may use the host name ``host``.

        Returns:
            True if they may, False if another quota reserves the name, or None if no quota lists the name.
        """
        if isinstance(quota, OwnQuota) and _lists_host(quota, host):
            return True
        if any(_lists_host(other, host) for other in self.config.quotas):
            return False
        if _lists_host(self.config.quota, host):
            return True
        return None

    def _find_quota(self, realm: str, user: str, token: str) -> tuple[Key, Quota]:
        for quota in self.config.quotas:
            if quota.realm == realm and token in quota.tokens:
                return (realm, user, token), quota
            if quota.realm == realm and user and matches_user(quota.users, user):
                return (realm, user, ""), quota
        return (realm, user, ""), self.config.quota


def _lists_host(quota: Quota, host: str) -> bool:
    return any(host.endswith(pattern[1:]) if pattern.startswith("*.") else host == pattern for pattern in quota.hosts)
