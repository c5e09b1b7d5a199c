"""The authenticator chain: tries plugins first, then the authenticators in their configured order.

    each authenticator ──▶ Identity                       accepted; the rest are skipped
                        ├─▶ None, or raises Declined      try the next one
                        ├─▶ raises Unauthenticated, …     rejected; the rest are skipped
                        └─▶ Awaitable                     resolves to one of the above

If no authenticator has to wait (an anonymous client, or a token with a cached key), the ``Identity`` is returned
synchronously, without a Deferred or coroutine. If none accepts the client, the chain raises ``Unauthenticated`` with
the message of the first ``Declined`` error.

A session's realm comes from its credentials, or else from the listener. The hello may also name a realm, but only
anonymous clients can use this to choose a different realm.
"""

from __future__ import annotations

import difflib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import attrs
from msgspec import structs
from twisted.internet.defer import CancelledError
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool
from twisted.web.iweb import IAgent

from relay.config import Config, Listener
from relay.config._credentials import CREDENTIAL_KINDS
from relay.config.auth import Anonymous, Auth
from relay.core.auth.anonymous import NAME as ANONYMOUS
from relay.core.auth.anonymous import AnonymousAuthenticator
from relay.core.auth.callout import CallOutAuthenticator
from relay.core.auth.dynamic import NAME as PROCEDURE
from relay.core.auth.dynamic import ProcedureAuthenticator, ProcedureCaller
from relay.core.auth.grant import Declined
from relay.core.auth.jwt import JwtAuthenticator, jwt_authenticator
from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.public_key import KeyAuthenticator
from relay.core.auth.sources import ConfiguredAuthenticator, CredentialSources
from relay.core.auth.static import StaticAuthenticator
from relay.core.auth.wamp import WampAuthenticator
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, ConfigError, RelayError, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.util.log_throttle import LogThrottle
from relay.util.reactor_interface import IReactor
from relay.wire.handshake import Hello

KINDS: Final = ("key", "static", "jwt", "http", PROCEDURE, ANONYMOUS)
IF_ALONE: Final = "anonymous-if-alone"

log = Logger(namespace="relay.core.auth.authentication")


def allows_anonymous(config: Auth, sole_source: bool = True) -> bool:
    """Return whether listeners without an ``anonymous`` section accept anonymous sessions.

    Configuring any kind of credentials disables anonymous access, unless ``order`` or ``allow_anonymous`` explicitly
    enables it.

    Args:
        sole_source: False if a setting outside ``config``, such as ``redis.users.auth_prefix``, also configures
            credentials.
    """
    if not config.anonymous.enabled:
        return False
    if_alone = IF_ALONE in config.order and (
        config.allow_anonymous or (sole_source and not credential_settings(config))
    )
    return ANONYMOUS in config.order or if_alone


def anonymous_on(config: Config, listener: Listener) -> Anonymous:
    """Return the effective settings for anonymous sessions on ``listener``."""
    node = config.auth.anonymous
    if listener.anonymous is not None:
        return listener.anonymous.applied_to(node)
    return structs.replace(node, enabled=allows_anonymous(config.auth, not external_credential_setting(config)))


def credential_settings(config: Auth) -> tuple[str, ...]:
    """Return the names of the ``auth`` settings that configure credentials."""
    uses_procedure = config.procedures is not None and config.procedures.authenticator
    return tuple(
        name for name in CREDENTIAL_KINDS if (uses_procedure if name == "procedures" else getattr(config, name))
    )


def external_credential_setting(config: Config) -> str:
    """Return the name of the setting outside ``auth`` that configures credentials, or "" if there is none."""
    users = None if config.redis is None else config.redis.users
    return "redis.users.auth_prefix" if users is not None and users.auth_prefix else ""


class AuthenticatorChain:
    """Authenticates clients by trying each configured authenticator in turn.

    Args:
        agent: The HTTP client. May be None if ``config`` contains no URLs.
        plugins: The node's plugins. Those with an ``authenticate`` attribute are tried first.
        unix_time: Returns Unix time in seconds.
        check: Raises ``Unauthenticated`` if an identity has been revoked.
        sole_source: False if a setting outside ``config``, such as ``redis.users.auth_prefix``, also configures
            credentials.
        caller: Calls dynamic authenticator procedures.
        listeners: The node's listeners, which may have their own settings for anonymous clients.
        passwords: The pool that checks passwords. Pass the previous chain's pool when the configuration is reloaded, so
            that verified passwords do not have to be hashed again.
        factories: Create further authenticators from ``config`` and ``unix_time``. They precede ``config.order``.

    Raises:
        ConfigError: If the configuration is invalid.
    """

    def __init__(
        self,
        config: Auth,
        reactor: IReactor,
        agent: IAgent | None,
        threads: ThreadPool,
        plugins: Iterable[Any],
        unix_time: Callable[[], float],
        check: Callable[[Identity], None] = lambda identity: None,
        sole_source: bool = True,
        caller: ProcedureCaller | None = None,
        listeners: Sequence[Listener] = (),
        passwords: PasswordCheckPool | None = None,
        factories: Iterable[Callable[[Auth, Callable[[], float]], Iterable[ConfiguredAuthenticator]]] = (),
    ) -> None:
        self._pending_max = config.pending_max
        self._check = check
        self._log_throttle = LogThrottle(reactor)
        self.pending = 0
        self.failures = 0
        self._chain: list[IAuthenticator] = [each for each in plugins if getattr(each, "authenticate", None)]
        has_credentials = bool(self._chain or credential_settings(config)) or not sole_source
        procedures = config.procedures if config.procedures is not None and config.procedures.authenticator else None
        wamp = WampAuthenticator(config.wamp, unix_time, procedures is None)
        if config.wamp:
            self._chain.append(wamp)
        for create_authenticators in factories:
            self._chain += create_authenticators(config, unix_time)
        passwords = passwords or PasswordCheckPool(reactor, threads, config.scrypt_threads_max)
        known = _authenticators(config, reactor, agent, passwords, unix_time)
        node_wide = allows_anonymous(config, sole_source)
        anonymous = AnonymousAuthenticator(
            structs.replace(config.anonymous, enabled=node_wide),
            config.allow_anonymous,
            wamp.names | {user.name for user in config.static} | {user.name for user in config.keys},
            listeners,
            has_credentials,
        )
        known[ANONYMOUS] = known[IF_ALONE] = [anonymous] if node_wide else []
        if procedures is not None and caller is not None:
            known[PROCEDURE].append(ProcedureAuthenticator(procedures, caller, unix_time))
        for name in config.order:
            if name not in known:
                close = difflib.get_close_matches(name, known, 1)
                hint = f", did you mean {close[0]!r}?" if close else f"; there are {', '.join(known)}"
                raise ConfigError(f"auth.order: {name!r} is not an authenticator{hint}")
            self._chain += [each for each in known[name] if each not in self._chain]
        if not node_wide and any(each.anonymous is not None and each.anonymous.access != "off" for each in listeners):
            self._chain.append(anonymous)
        self._sources = CredentialSources(config, self._chain)
        checks = " or ".join(CREDENTIAL_KINDS[each] for each in credential_settings(config))
        self._no_credentials = "a token or password is needed" + (f"; this server checks {checks}" if checks else "")

    @property
    def methods(self) -> tuple[str, ...]:
        """The authenticators' names, in the order in which they are tried."""
        return tuple(each.name for each in self._chain)

    def identify(self, hello: Hello, peer: IPeer, realm: str = "default") -> Identity | Awaitable[Identity]:
        """Authenticate ``hello``. ``realm`` is the listener's realm, which applies if the credentials have no realm.

        Returns:
            The identity, or an awaitable for it. Cancelling the wait cancels any request in flight.

        Raises:
            Unauthenticated, Expired, AuthUnavailable: Either directly or from the awaitable.
        """
        return self._try_from(hello, peer, realm, 0, None)

    async def of_token(self, token: str) -> Identity:
        """Authenticate a bare token using only the JWT authenticators. Raises the same errors as ``identify``."""
        hello = Hello(token=token)
        declined: Declined | None = None
        for authenticator in self._chain:
            if isinstance(authenticator, JwtAuthenticator):
                try:
                    found = authenticator.identify(hello)
                    identity = found if found is None or isinstance(found, Identity) else await found
                except Declined as error:
                    declined = declined or error
                    continue
                if identity is not None:
                    return self._finalize(authenticator, identity, hello, None, "default")
        raise Unauthenticated("no token issuer is configured (auth.jwt)" if declined is None else str(declined))

    def refresh(self, token: str, identity: Identity, peer: IPeer) -> Identity | Awaitable[Identity]:
        """Renew ``identity`` with a token for the same user and realm. Raises the same errors as ``identify``."""
        if not token:
            raise Unauthenticated("a new token is needed")
        hello = Hello(token=token, realm=identity.realm, device=identity.device)
        found = self._try_from(hello, peer, identity.realm, 0, None)
        return _check_same_user(found, identity) if isinstance(found, Identity) else self._refreshed(found, identity)

    def review(self, identity: Identity) -> Identity:
        """Check an identity that was authenticated earlier, and return it with its current permissions.

        Raises:
            Unauthenticated: If its credential has been revoked, or removed from the configuration.
        """
        self._check(identity)
        return self._sources.review(identity)

    def stop(self) -> None:
        """Cancel any downloads of JSON Web Key Sets that are in progress."""
        for authenticator in self._chain:
            if isinstance(authenticator, JwtAuthenticator):
                authenticator.stop()

    async def _refreshed(self, found: Awaitable[Identity], identity: Identity) -> Identity:
        return _check_same_user(await found, identity)

    def _try_from(
        self, hello: Hello, peer: IPeer, realm: str, first: int, declined: Declined | None
    ) -> Identity | Awaitable[Identity]:
        """Try the authenticators from index ``first`` onwards.

        ``declined`` is the first ``Declined`` error so far, which is reported if no authenticator accepts the client.
        """
        for index in range(first, len(self._chain)):
            try:
                found = self._chain[index].authenticate(hello, peer)
            except Declined as error:
                declined = declined or error
                continue
            except RelayError:
                raise
            except APPLICATION_EXCEPTIONS as error:
                raise self._failed(index) from error
            if isinstance(found, Identity):
                return self._finalize(self._chain[index], found, hello, peer, realm)
            if found is not None:
                return self._start_waiting(found, hello, peer, realm, index, declined)
        raise Unauthenticated(str(declined) if declined is not None else self._no_credentials)

    def _start_waiting(
        self,
        found: Awaitable[Identity | None],
        hello: Hello,
        peer: IPeer,
        realm: str,
        index: int,
        declined: Declined | None,
    ) -> Awaitable[Identity]:
        if self.pending >= self._pending_max:
            for method in ("close", "cancel"):  # a coroutine has close(), a Deferred has cancel()
                if hasattr(found, method):
                    getattr(found, method)()
                    break
            raise AuthUnavailable("too many logins at once (auth.pending_max); try again")
        return self._wait(found, hello, peer, realm, index, declined)

    async def _wait(
        self,
        found: Awaitable[Identity | None],
        hello: Hello,
        peer: IPeer,
        realm: str,
        index: int,
        declined: Declined | None,
    ) -> Identity:
        identity: Identity | None = None
        self.pending += 1
        try:
            identity = await found
        except Declined as error:
            declined = declined or error
        except (RelayError, CancelledError):
            raise
        except APPLICATION_EXCEPTIONS as error:
            raise self._failed(index) from error
        finally:
            self.pending -= 1
        if identity is not None:
            return self._finalize(self._chain[index], identity, hello, peer, realm)
        remaining = self._try_from(hello, peer, realm, index + 1, declined)
        return remaining if isinstance(remaining, Identity) else await remaining

    def _finalize(
        self, authenticator: IAuthenticator, identity: Identity, hello: Hello, peer: IPeer | None, realm: str
    ) -> Identity:
        """Fill in the identity's realm and source.

        Raises ``Unauthenticated`` if the identity has been revoked, or if ``hello`` asks for a different realm.
        """
        found = identity.realm or realm
        if hello.realm and hello.realm != found:
            raise Unauthenticated("the credentials are not valid for this realm")
        settled = attrs.evolve(identity, realm=found, source=self._sources.name(authenticator, identity, peer))
        self._check(settled)
        return settled

    def _failed(self, index: int) -> AuthUnavailable:
        """Log an authenticator's unexpected exception. Must be called while that exception is being handled."""
        self.failures += 1
        name = self._chain[index].name
        others = self._log_throttle.check(name)
        if others is not None:
            log.failure("the authenticator {name} failed ({others} more suppressed)", name=name, others=others)
        return AuthUnavailable()


def _authenticators(
    config: Auth,
    reactor: IReactor,
    agent: IAgent | None,
    passwords: PasswordCheckPool,
    unix_time: Callable[[], float],
) -> dict[str, list[IAuthenticator]]:
    """Build the authenticators for the configured credentials.

    The result is keyed by kind of authenticator. JWT and HTTP authenticators can also be looked up by their name.
    """
    static = StaticAuthenticator(config.static, passwords)
    known: dict[str, list[IAuthenticator]] = {kind: [] for kind in KINDS}
    keyed = KeyAuthenticator(config.keys)
    if config.keys:
        known["key"].append(keyed)
    if config.static:
        known["static"].append(static)
    for token in config.jwt:
        authenticator = jwt_authenticator(token, agent=agent, clock=reactor, unix_time=unix_time)
        _add(known, "jwt", authenticator)
    for url in config.http:
        if agent is None:
            raise ConfigError(f"auth.http {url.name!r} needs an HTTP client")
        _add(known, "http", CallOutAuthenticator(url, agent=agent, clock=reactor, unix_time=unix_time))
    return known


def _add(known: dict[str, list[IAuthenticator]], kind: str, authenticator: IAuthenticator) -> None:
    name = authenticator.name
    if any(name == each.name for each in known[kind]) or (name in known and name != kind):
        raise ConfigError(f"auth.{kind}: the name {name!r} is given twice")
    known[kind].append(authenticator)
    if name != kind:
        known[name] = [authenticator]


def _check_same_user(found: Identity, before: Identity) -> Identity:
    if (found.realm, found.user) != (before.realm, before.user):
        raise Unauthenticated("the new token belongs to another user")
    return found
