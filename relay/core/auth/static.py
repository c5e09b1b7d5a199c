"""Password authentication for the users listed in ``auth.static``.

An unknown user's password is checked against a decoy hash of the same cost, so that response times do not reveal which
users exist. Hashing runs in a limited number of threads, which client addresses share fairly.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from ipaddress import IPv6Address
from typing import Final, TypeVar

import attrs
from twisted.internet.defer import Deferred, DeferredSemaphore
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.threads import deferToThreadPool
from twisted.python.threadpool import ThreadPool
from zope.interface import implementer

from relay.config.auth import StaticUser
from relay.core.auth.grant import Declined, Grant, check_configured, check_permit, check_user, identity_of, secret_text
from relay.core.auth.passwords import PASSWORD_BYTES_MAX, PasswordHash, parse
from relay.core.identity import Identity
from relay.errors import BadName, ConfigError, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello

NAME: Final = "static"
WRONG: Final = "wrong user or password"

T = TypeVar("T")
Check = Callable[[PasswordHash, str, str], Awaitable[bool]]
"""A function that verifies a password. It receives the stored hash, the password and the client's address."""


class PasswordCheckPool:
    """Runs password checks in threads, at most ``count_max`` at a time.

    Each client address has its own queue, from which at most ``count_max`` checks enter the shared queue. A flood from
    one address therefore delays the others by one round of checks at most. A check that is cancelled while it is queued
    never runs.
    """

    def __init__(self, reactor: IReactorFromThreads, threads: ThreadPool, count_max: int) -> None:
        self._reactor = reactor
        self._threads = threads
        self._running = DeferredSemaphore(count_max)
        self._by_network: dict[str, DeferredSemaphore] = {}

    def __call__(self, stored: PasswordHash, password: str, address: str) -> Deferred[bool]:
        """Check ``password`` against the stored hash."""
        network = _network_of(address)
        queue = self._by_network.setdefault(network, DeferredSemaphore(self._running.limit))

        def finished(result: T) -> T:
            if queue.tokens == queue.limit and self._by_network.get(network) is queue:
                del self._by_network[network]
            return result

        return queue.run(self._run, stored, password).addBoth(finished)

    def _run(self, stored: PasswordHash, password: str) -> Deferred[bool]:
        return self._running.run(deferToThreadPool, self._reactor, self._threads, stored.verify, password)


def _network_of(address: str) -> str:
    """Return the key of the queue for ``address``.

    IPv6 addresses are grouped by /64 network, because one client can usually use any address in its network.
    """
    try:
        parsed = IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or parsed.packed[:8].hex())


@attrs.frozen
class _Known:
    identity: Identity
    password: PasswordHash


@implementer(IAuthenticator)
class StaticAuthenticator:
    """Authenticates configured users by password. ``check`` verifies a password without blocking."""

    name = NAME

    def __init__(self, users: tuple[StaticUser, ...], check: Check) -> None:
        self._check = check
        self._users: dict[str, dict[str, _Known]] = {}
        for user in users:
            of_name = self._users.setdefault(user.name, {})
            if user.realm in of_name:
                raise ConfigError(f"auth.static: user {user.name!r} is given twice in realm {user.realm!r}")
            of_name[user.realm] = _known(user)
        # Users' hashes may differ in cost, so a given unknown name always gets the same decoy.
        self._decoys = [each.password.decoy() for of_name in self._users.values() for each in of_name.values()]

    @property
    def names(self) -> frozenset[str]:
        """The configured user names, across all realms."""
        return frozenset(self._users)

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """Verify the hello's user and password. A configured user who presents no credentials is rejected."""
        if not hello.user or not self._users or (hello.token and not hello.password):
            return None
        if not hello.password:
            if hello.user in self._users:
                raise Unauthenticated(f"user {hello.user} needs a password")
            return None
        if len(hello.password.encode("utf-8", "surrogatepass")) > PASSWORD_BYTES_MAX:
            raise Unauthenticated(WRONG)
        return self._verify(hello, peer.address)

    async def _verify(self, hello: Hello, address: str) -> Identity:
        known = self._find(hello)
        stored = self._decoys[hash(hello.user) % len(self._decoys)] if known is None else known.password
        right = await self._check(stored, hello.password, address)
        if known is None:
            raise Declined(WRONG)  # another authenticator may know the user
        if not right:
            raise Unauthenticated(WRONG)
        return known.identity

    def _find(self, hello: Hello) -> _Known | None:
        of_name = self._users.get(hello.user, {})
        if not hello.realm and len(of_name) == 1:
            return next(iter(of_name.values()))
        return of_name.get(hello.realm)


def _known(user: StaticUser) -> _Known:
    where = f"auth.static, user {user.name!r}"
    check_permit(user.permissions, where)
    check_configured(user.subscriptions, where)
    try:
        check_user(user.name)
        password = parse(secret_text(user.password_scrypt, where))
    except (ValueError, BadName) as error:
        raise ConfigError(f"{where}: {error}") from None
    grant = Grant(user.name, user.realm, subscriptions=user.subscriptions)
    return _Known(identity_of(grant, method=NAME, permit=user.permissions), password)
