"""TURN authentication and quotas: short-lived credentials, nonces, and limits per user and realm.

::

    username   EXPIRY:REALM/USER
               EXPIRY is a Unix time. REALM is the relay realm (tenant), URL-quoted; it is "default" if omitted.
               It may be followed by claims; see ``relay.nat.ice.turn.claims``.
    password   base64(HMAC-SHA1(secret, username)), as in coturn's ``use-auth-secret``
    nonce      The nonce's expiry time as 8 hex digits, followed by 16 hex digits of an HMAC.
               The HMAC covers that time and the client's address.

The server stores neither credentials nor nonces, because it can verify them with the secret. A valid nonce proves that
the client received a datagram at its address, and therefore that the address is not spoofed.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Callable
from typing import Final
from urllib.parse import quote

from relay.config.direct import Turn
from relay.nat.ice.stun import HostPort

REALM: Final = "relay"
"""The realm name in STUN authentication. It is unrelated to relay's realms (tenants).

Every authentication challenge contains the realm. To prevent amplification attacks, a challenge may be at most three
times the size of the request, so the name must be short.
"""
NONCE_S: Final = 3600
DRAW_BYTES: Final = 16_384
"""The number of bytes that an account withdraws from its token buckets at a time.

Because bytes are withdrawn in advance, charging for a packet usually takes only one subtraction.
"""


def credentials(secret: bytes, realm: str, user: str, until: float, claims: str = "") -> tuple[str, str]:
    """Return a username and password that expire at Unix time ``until``."""
    username = f"{int(until)}:{quote(realm, safe='')}/{quote(user, safe='')}{claims}"
    return username, derive_password(secret, username)


def derive_password(secret: bytes, username: str) -> str:
    """Derive the password for ``username`` from the shared secret."""
    return base64.b64encode(hmac.digest(secret, username.encode(), "sha1")).decode()


def derive_key(secret: bytes, username: str) -> bytes:
    """Return the key that signs this user's messages (RFC 8489 section 9.2.2)."""
    return hashlib.md5(f"{username}:{REALM}:{derive_password(secret, username)}".encode()).digest()


def is_username_current(username: str, now: float) -> bool:
    """Return whether the expiry time in ``username`` is valid and has not passed."""
    expiry = username.partition(":")[0]
    return expiry.isascii() and expiry.isdecimal() and len(expiry) < 20 and int(expiry) >= now


def nonce_for(secret: bytes, client: HostPort, until: int) -> str:
    """Return a nonce that is bound to the client's address and expires at ``until``."""
    stamp = f"{until:08x}"
    return stamp + hmac.digest(secret, f"nonce {stamp} {client[0]} {client[1]}".encode(), "sha256")[:8].hex()


def is_nonce_valid(secret: bytes, client: HostPort, nonce: str, now: float) -> bool:
    """Return whether ``nonce`` was issued to this client and has not expired."""
    try:
        until = int(nonce[:8], 16)
    except ValueError:
        return False
    return until >= now and hmac.compare_digest(nonce.encode(), nonce_for(secret, client, until).encode())


class Quota:
    """The allocation count and the bandwidth limit of a realm or user.

    The limit is a token bucket that holds at most one second's worth of bytes.
    """

    __slots__ = ("allocations", "name", "refilled_at", "tokens")

    def __init__(self, name: str) -> None:
        self.name = name
        self.allocations = 0
        self.tokens = 0.0
        self.refilled_at = float("-inf")

    def refill(self, rate: int, now: float) -> float:
        """Refill the bucket and return the number of bytes available."""
        if not rate:
            return float("inf")
        self.tokens = min(rate, max(0.0, self.tokens) + max(0.0, now - self.refilled_at) * rate)
        self.refilled_at = now
        return self.tokens


class Account(Quota):
    """A user's quota.

    Bytes are withdrawn in batches from the user's and the realm's token buckets. ``prepaid_bytes`` is how many of those
    bytes have not been used yet.
    """

    __slots__ = ("_accounts", "prepaid_bytes", "realm")

    def __init__(self, name: str, realm: Quota, accounts: Accounts) -> None:
        super().__init__(name)
        self.realm = realm
        self.prepaid_bytes = 0
        self._accounts = accounts

    def charge(self, size: int) -> bool:
        """Charge a packet to the user's and the realm's quotas.

        If either quota is too low, return False and charge nothing.
        """
        self.prepaid_bytes -= size
        if self.prepaid_bytes >= 0:
            return True

        accounts = self._accounts
        config = accounts.config
        now = accounts.clock()
        user_bytes = self.refill(config.bytes_per_s_per_user_max, now)
        realm_bytes = self.realm.refill(config.bytes_per_s_per_realm_max, now)
        drawn = int(min(DRAW_BYTES - self.prepaid_bytes, user_bytes, realm_bytes))
        if drawn + self.prepaid_bytes < 0:
            self.prepaid_bytes += size
            accounts.over_quota += 1
            return False

        self.tokens -= drawn
        self.realm.tokens -= drawn
        self.prepaid_bytes += drawn
        return True


class Accounts:
    """Tracks the accounts of users with allocations. ``over_quota`` counts dropped packets."""

    def __init__(self, config: Turn, clock: Callable[[], float]) -> None:
        self.config = config
        self.clock = clock
        self.over_quota = 0
        self._users: dict[str, Account] = {}
        self._realms: dict[str, Quota] = {}

    def acquire(self, username: str) -> Account | None:
        """Count a new allocation against the quotas, and return the user's account.

        Return None if the user or the realm already has the maximum number of allocations.
        """
        # coturn also allows a bare expiry. It identifies no user, so only the same credential shares its account.
        name = username.partition(":")[2].partition("?")[0] or f":{username}"
        realm_name = name.partition("/")[0] if "/" in name else "default"
        realm = self._realms.get(realm_name) or Quota(realm_name)
        account = self._users.get(name) or Account(name, realm, self)
        if account.allocations >= self.config.allocations_per_user_max:
            return None
        if realm.allocations >= self.config.allocations_per_realm_max:
            return None

        self._users[name] = account
        self._realms[realm_name] = realm
        account.allocations += 1
        realm.allocations += 1
        return account

    def release(self, account: Account) -> None:
        """Release one allocation."""
        account.allocations -= 1
        account.realm.allocations -= 1

    def sweep(self) -> None:
        """Remove the accounts that have no allocations.

        An account is not removed as soon as its last allocation ends, because a user could then reset the rate limit by
        allocating again.
        """
        self._users = {name: account for name, account in self._users.items() if account.allocations}
        self._realms = {name: quota for name, quota in self._realms.items() if quota.allocations}
