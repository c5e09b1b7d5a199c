"""Who may use a TURN server, and how much: short-lived credentials, nonces, quotas of users and realms.

::

    username   EXPIRY ":" REALM "/" USER          seconds since 1970; relay's realm, quoted; without one, "default"
    password   base64(HMAC-SHA1(secret, username))                        as coturn's ``use-auth-secret``
    nonce      EXPIRY, 8 hex digits · 16 of an HMAC over it and the client's address

Nothing is kept for either: a nonce proves that its client receives at its address.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Callable
from typing import Final
from urllib.parse import quote

from relay.config.direct import Turn
from relay.nat.ice.stun import Place

REALM: Final = "relay"
"""STUN's realm; short, for the answer that names it may only be three times its question."""
NONCE_S: Final = 3600
DRAW_BYTES: Final = 16_384
"""Taken from the quotas at a time, so that a packet costs one subtraction."""


def credentials(secret: bytes, realm: str, user: str, until: float) -> tuple[str, str]:
    """Username and password that are good ``until`` then."""
    username = f"{int(until)}:{quote(realm, safe='')}/{quote(user, safe='')}"
    return username, password_of(secret, username)


def password_of(secret: bytes, username: str) -> str:
    """See the module."""
    return base64.b64encode(hmac.digest(secret, username.encode(), "sha1")).decode()


def key_of(secret: bytes, username: str) -> bytes:
    """What signs the messages of that user (RFC 8489 section 9.2.2)."""
    return hashlib.md5(f"{username}:{REALM}:{password_of(secret, username)}".encode()).digest()


def is_current(username: str, now: float) -> bool:
    """Whether its time is not over."""
    expiry = username.partition(":")[0]
    return expiry.isascii() and expiry.isdecimal() and len(expiry) < 20 and int(expiry) >= now


def nonce_for(secret: bytes, client: Place, until: int) -> str:
    """See the module."""
    stamp = f"{until:08x}"
    return stamp + hmac.digest(secret, f"nonce {stamp} {client[0]} {client[1]}".encode(), "sha256")[:8].hex()


def is_fresh(secret: bytes, client: Place, nonce: str, now: float) -> bool:
    """Whether that client was given it, and not too long ago."""
    try:
        until = int(nonce[:8], 16)
    except ValueError:
        return False
    return until >= now and hmac.compare_digest(nonce.encode(), nonce_for(secret, client, until).encode())


class Quota:
    """Of a realm or a user: its allocations, and the bytes that it has saved up, one second's at most."""

    __slots__ = ("allocations", "at", "name", "saved")

    def __init__(self, name: str) -> None:
        self.name = name
        self.allocations = 0
        self.saved = 0.0
        self.at = float("-inf")

    def available(self, rate: int, now: float) -> float:
        """Bytes that may be taken from ``saved`` now."""
        if not rate:
            return float("inf")
        self.saved = min(rate, max(0.0, self.saved) + max(0.0, now - self.at) * rate)
        self.at = now
        return self.saved


class Account(Quota):
    """A user's. ``left``: bytes that were taken from both quotas and are not used yet."""

    __slots__ = ("_accounts", "left", "realm")

    def __init__(self, name: str, realm: Quota, accounts: Accounts) -> None:
        super().__init__(name)
        self.realm = realm
        self.left = 0
        self._accounts = accounts

    def pay(self, size: int) -> bool:
        """Whether the quotas cover a packet of ``size``. If not it costs nothing."""
        self.left -= size
        if self.left >= 0:
            return True
        accounts = self._accounts
        config, now = accounts.config, accounts.clock()
        own = self.available(config.bytes_per_s_per_user_max, now)
        drawn = int(min(DRAW_BYTES - self.left, own, self.realm.available(config.bytes_per_s_per_realm_max, now)))
        if drawn + self.left < 0:
            self.left += size
            accounts.over_quota += 1
            return False
        self.saved -= drawn
        self.realm.saved -= drawn
        self.left += drawn
        return True


class Accounts:
    """Those of users with allocations. ``over_quota``: packets that were dropped."""

    def __init__(self, config: Turn, clock: Callable[[], float]) -> None:
        self.config = config
        self.clock = clock
        self.over_quota = 0
        self._users: dict[str, Account] = {}
        self._realms: dict[str, Quota] = {}

    def take(self, username: str) -> Account | None:
        """The account for one more allocation; None: its user or its realm has as many as it may."""
        name = username.partition(":")[2]
        realm_name = name.partition("/")[0] if "/" in name else "default"
        realm = self._realms.get(realm_name) or Quota(realm_name)
        account = self._users.get(name) or Account(name, realm, self)
        if account.allocations >= self.config.allocations_per_user_max:
            return None
        if realm.allocations >= self.config.allocations_per_realm_max:
            return None
        self._users[name], self._realms[realm_name] = account, realm
        account.allocations += 1
        realm.allocations += 1
        return account

    def give_back(self, account: Account) -> None:
        """One allocation less."""
        account.allocations -= 1
        account.realm.allocations -= 1

    def sweep(self) -> None:
        """Forget who has none. Not at once: a new account would have saved up anew."""
        self._users = {name: each for name, each in self._users.items() if each.allocations}
        self._realms = {name: each for name, each in self._realms.items() if each.allocations}
