"""The authenticator chain: tries plugins first, then the authenticators in their configured order.

    each authenticator ──▶ Identity                       accepted; the rest are skipped
                        ├─▶ None, or raises Declined      try the next one
                        ├─▶ raises Unauthenticated, …     rejected; the rest are skipped
                        └─▶ Awaitable                     resolves to one of the above

If no authenticator has to wait (an anonymous client, or a token with a cached key), the ``Identity`` is returned
synchronously, without a Deferred or coroutine. If none accepts the client, the chain raises ``Unauthenticated`` with
the message of the first ``Declined`` error.

A session's realm comes from its credentials, or else from the listener. The hello may also name a realm, but only
anonymous clients can use this to choose a different realm, within the limits in ``wamp_logins``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import product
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
from relay.core.auth.callout import CallOutAuthenticator, ForeignCallOutAuthenticator
from relay.core.auth.clock_skew import NO_SKEW, ClockSkew
from relay.core.auth.dynamic import NAME as PROCEDURE
from relay.core.auth.dynamic import (
    GuestAuthenticator,
    ProcedureAuthenticator,
    ProcedureCaller,
    decides_about_guests,
    has_authenticator_for,
)
from relay.core.auth.grant import Declined, Decoy
from relay.core.auth.jwt import JwtAuthenticator, jwt_authenticator
from relay.core.auth.jwt_keys import KeyNotFetched, KeysUnavailable
from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.plugin_hook import PluginAuthenticator
from relay.core.auth.public_key import KeyAuthenticator
from relay.core.auth.sources import ConfiguredAuthenticator, CredentialSources
from relay.core.auth.static import StaticAuthenticator
from relay.core.auth.wamp import TICKET, WampAuthenticator, wamp_hello_of
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, ConfigError, RelayError, Unauthenticated
from relay.hosting.host import Host
from relay.hosting.invocation import Invocation, discard_reported
from relay.interfaces import IAuthenticator, IPeer
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.util.log_throttle import LogThrottle
from relay.util.reactor_interface import IReactor
from relay.wire._http_hooks import HookFormat
from relay.wire.handshake import Hello
from relay.wire.names import check_realm
from relay.wire.spelling import closest_name

KINDS: Final = ("key", "static", "jwt", "http", PROCEDURE, ANONYMOUS)
IF_ALONE: Final = "anonymous-if-alone"

log = Logger()


def allows_anonymous(config: Auth, sole_source: bool = True, plugins: Iterable[Any] = ()) -> bool:
    """Return whether listeners without an ``anonymous`` section accept anonymous sessions.

    Configuring any kind of credentials disables anonymous access, unless ``order`` or ``allow_anonymous`` explicitly
    enables it.

    Args:
        sole_source: False if a setting outside ``config``, such as ``redis.users.auth_prefix``, also configures
            credentials.
        plugins: The node's plugins, if they are loaded. Without them, the result may be a false True.
    """
    if not config.anonymous.enabled:
        return False
    if ANONYMOUS in config.order:
        return True
    if IF_ALONE not in config.order:
        return False

    has_credentials = not sole_source or bool(credential_settings(config) or authenticating_plugins(plugins))
    return config.allow_anonymous or not has_credentials


def authenticating_plugins(plugins: Iterable[Any]) -> list[Any]:
    """Return the plugins that have an ``authenticate`` hook."""
    return [plugin for plugin in plugins if getattr(plugin, "authenticate", None)]


def anonymous_settings_for(config: Config, listener: Listener, plugins: Iterable[Any] = ()) -> Anonymous:
    """Return the effective settings for anonymous sessions on ``listener``. See ``allows_anonymous``."""
    defaults = config.auth.anonymous
    if listener.anonymous is not None:
        return listener.anonymous.applied_to(defaults)
    is_enabled = allows_anonymous(config.auth, not external_credential_setting(config), plugins)
    return structs.replace(defaults, enabled=is_enabled)


def credential_settings(config: Auth) -> tuple[str, ...]:
    """Return the names of the ``auth`` settings that configure credentials."""
    configured = [name for name in CREDENTIAL_KINDS if getattr(config, name)]
    if config.procedures is not None and not config.procedures.has_authenticator:
        configured.remove("procedures")  # an authorizer alone checks no credentials
    return tuple(configured)


def reachable_credential_settings(config: Auth) -> tuple[str, ...]:
    """Return those of the ``credential_settings`` that ``auth.order`` does not leave out entirely."""
    names_in_order = {
        "keys": {"key"},
        "static": {"static"},
        "jwt": {"jwt", *(issuer.name for issuer in config.jwt)},
        "http": {"http", *(webhook.name for webhook in config.http)},
        "procedures": {PROCEDURE},
    }
    left_out = [setting for setting, names in names_in_order.items() if names.isdisjoint(config.order)]
    return tuple(setting for setting in credential_settings(config) if setting not in left_out)


def has_logins(config: Config, plugins: Iterable[Any]) -> bool:
    """Return whether any setting or plugin authenticates users."""
    has_credentials = bool(credential_settings(config.auth) or external_credential_setting(config))
    return has_credentials or bool(authenticating_plugins(plugins))


def external_credential_setting(config: Config) -> str:
    """Return the name of the setting outside ``auth`` that configures credentials, or "" if there is none."""
    users = None if config.redis is None else config.redis.users
    return "redis.users.auth_prefix" if users is not None and users.auth_prefix else ""


@attrs.define
class _Attempt:
    """One client's way through the chain.

    Attributes:
        realm: The listener's realm, which applies if the credentials name none.
        began_at: The Unix time before any authenticator was asked.
        declined: The error to report if no authenticator accepts the client.
    """

    hello: Hello
    realm: str
    began_at: float
    declined: Declined | KeysUnavailable | None = None

    def record_decline(self, error: Declined | KeysUnavailable) -> None:
        """Keep the first error, unless this one is worth a retry. An outage is never forgotten."""
        if isinstance(self.declined, KeysUnavailable):
            return
        if self.declined is None or isinstance(error, KeysUnavailable | KeyNotFetched):
            self.declined = error

    def rejection(self, default_message: str) -> RelayError:
        """Return the error for a client that no authenticator has accepted."""
        if isinstance(self.declined, KeysUnavailable | KeyNotFetched):
            return AuthUnavailable(str(self.declined))
        return Unauthenticated(default_message if self.declined is None else str(self.declined))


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
        hook_format: Looks up the format of an auth webhook that does not use relay's own.
        login_time: Returns the time to record for a login that begins now. The default is ``unix_time``.
        skew: The difference between ``unix_time`` and the system clock. Authenticators work with the earlier of the
            two, and the expiry of their identities is converted to ``unix_time``.
        review_sessions: Is called when ``revalidate`` may refuse an open session, because a key set has changed.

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
        hook_format: Callable[[str], HookFormat] | None = None,
        login_time: Callable[[], float] | None = None,
        host: Host | None = None,
        skew: ClockSkew = NO_SKEW,
        review_sessions: Callable[[], None] = lambda: None,
    ) -> None:
        def earliest_time() -> float:
            return unix_time() - skew.behind_s()

        self._config = config
        self._skew = skew
        self._pending_max = config.pending_max
        self._login_time = login_time or unix_time
        self._check_not_revoked = check
        self._log_throttle = LogThrottle(reactor)
        self.pending = 0
        self.failures = 0

        host = host or Host(reactor)
        plugins = authenticating_plugins(plugins)
        self._chain: list[IAuthenticator] = [
            PluginAuthenticator(plugin, host, log, self._log_throttle) for plugin in plugins
        ]
        self._plugin_count = len(self._chain)
        has_credentials = bool(self._chain or credential_settings(config)) or not sole_source
        procedures = config.procedures if "procedures" in credential_settings(config) else None
        wamp = WampAuthenticator(config.wamp, unix_time, has_fallback=partial(has_authenticator_for, procedures))
        if config.wamp:
            self._chain.append(wamp)
        for create_authenticators in factories:
            self._chain += create_authenticators(config, earliest_time)

        passwords = passwords or PasswordCheckPool(reactor, threads, config.scrypt_threads_max)
        by_name = _build_authenticators(
            config, reactor, agent, passwords, earliest_time, skew, hook_format, listeners, review_sessions
        )
        is_anonymous_default = allows_anonymous(config, sole_source, plugins)
        plain_guests = AnonymousAuthenticator(
            structs.replace(config.anonymous, enabled=is_anonymous_default),
            public=config.allow_anonymous,
            reserved=wamp.names | {user.name for user in config.static} | {user.name for user in config.keys},
            listeners=listeners,
            has_credentials=has_credentials,
        )
        anonymous: IAuthenticator = plain_guests
        if procedures is not None and caller is not None:
            cookies = {listener.wamp.cookie.name for listener in listeners if listener.wamp.cookie is not None}
            realms = {listener.label: listener.realm for listener in listeners}
            procedure = ProcedureAuthenticator(procedures, caller, unix_time, passwords, cookies, realms)
            by_name[PROCEDURE].append(procedure)
            if decides_about_guests(config):
                # It takes the place of anonymous access, so that no ``auth.order`` lets a guest bypass it.
                anonymous = GuestAuthenticator(plain_guests, procedure)
        by_name[ANONYMOUS] = [anonymous] if is_anonymous_default else []
        by_name[IF_ALONE] = by_name[ANONYMOUS]

        self._append_in_order(config.order, by_name)
        if not is_anonymous_default and any(map(_enables_anonymous, listeners)):
            self._chain.append(anonymous)

        self._sources = CredentialSources(config, self._chain)
        self._accepted_credentials = _describe_accepted_credentials(config)
        if not is_anonymous_default and allows_anonymous(config, sole_source):
            self._accepted_credentials = "; a plugin checks logins (to admit guests, add anonymous to auth.order)"

    def _append_in_order(self, order: Iterable[str], by_name: dict[str, list[IAuthenticator]]) -> None:
        """Append the authenticators that ``auth.order`` names to the chain, once each."""
        for name in order:
            if name not in by_name:
                closest = closest_name(name, by_name)
                hint = f", did you mean {closest!r}?" if closest else f"; there are {', '.join(by_name)}"
                raise ConfigError(f"auth.order: {name!r} is not an authenticator{hint}")
            self._chain += [authenticator for authenticator in by_name[name] if authenticator not in self._chain]

        issuers = [authenticator for authenticator in self._chain if isinstance(authenticator, JwtAuthenticator)]
        for index, issuer in enumerate(issuers):
            issuer.later_issuers = issuers[index + 1 :]
        for index, authenticator in enumerate(self._chain):
            if isinstance(authenticator, ProcedureAuthenticator):
                authenticator.precedes_token_verifiers = any(
                    isinstance(later, JwtAuthenticator | CallOutAuthenticator) for later in self._chain[index + 1 :]
                )

    @property
    def methods(self) -> tuple[str, ...]:
        """The authenticators' names, in the order in which they are tried."""
        return tuple(authenticator.name for authenticator in self._chain)

    def identify(self, hello: Hello, peer: IPeer, realm: str = "default") -> Identity | Awaitable[Identity]:
        """Authenticate ``hello``. ``realm`` is the listener's realm, which applies if the credentials have no realm.

        Returns:
            The identity, or an awaitable for it. Cancelling the wait cancels any request in flight.

        Raises:
            Unauthenticated, Expired, AuthUnavailable: Either directly or from the awaitable.
        """
        return self._try_from(0, _Attempt(hello, realm, self._login_time()), peer)

    async def identify_token(self, token: str, realm: str = "default") -> Identity:
        """Authenticate a bare token using only the JWT authenticators. See ``identify`` for ``realm`` and errors."""
        attempt = _Attempt(Hello(token=token), realm, self._login_time())
        for index, authenticator in enumerate(self._chain):
            if isinstance(authenticator, JwtAuthenticator):
                try:
                    result = authenticator.identify(attempt.hello)
                    identity = result if result is None or isinstance(result, Identity) else await result
                except (Declined, KeysUnavailable) as error:
                    attempt.record_decline(error)
                    continue
                if identity is not None:
                    return self._finalize(index, identity, attempt, None)
        raise attempt.rejection("no token issuer is configured (auth.jwt)")

    def revalidate(self, identity: Identity) -> Identity:
        """Check an identity that was authenticated earlier, and return it with its current permissions.

        Raises:
            Unauthenticated: If its credential has been revoked, or removed from the configuration.
        """
        self._check_not_revoked(identity)
        identity = self._sources.revalidate(identity)
        self._sources.check_restricted(identity)
        return identity

    def as_admitted_on(self, identity: Identity, peer: IPeer, realm: str) -> Identity:
        """Return ``identity`` as if it had logged in on the connection ``peer``, whose listener has ``realm``.

        Raises:
            Unauthenticated: If its credential is not accepted there.
        """
        if identity.has_listener_realm and identity.realm != realm:
            raise Unauthenticated(f"its credential names no realm, and the listener's is {realm!r}")
        identity = self._sources.as_admitted_on(identity, peer)
        self._sources.check_restricted(identity)
        return identity

    def inherit_keys(self, previous: AuthenticatorChain) -> None:
        """Take over the key sets of the chain that this one replaces, since their issuers may be unreachable now."""
        for new, old in product(self._chain, previous._chain):
            if isinstance(new, JwtAuthenticator) and isinstance(old, JwtAuthenticator):
                new.inherit_keys(old)

    def stop(self) -> None:
        """Cancel any downloads of JSON Web Key Sets that are in progress."""
        for authenticator in self._chain:
            if isinstance(authenticator, JwtAuthenticator):
                authenticator.stop()

    def _try_from(self, first: int, attempt: _Attempt, peer: IPeer) -> Identity | Awaitable[Identity]:
        """Try the authenticators from index ``first`` onwards.

        Once an issuer's keys have been unavailable, only other issuers are tried, so that an outage does not turn its
        users into anonymous clients.
        """
        addressee = self._find_addressee(attempt.hello) if isinstance(attempt.hello, Decoy) else None
        for index in range(first, len(self._chain)):
            if isinstance(attempt.declined, KeysUnavailable) and not isinstance(self._chain[index], JwtAuthenticator):
                continue
            if addressee is not None and index != addressee:
                continue  # Its refusal would be mistaken for that of the authenticator in question.
            try:
                result = self._chain[index].authenticate(attempt.hello, peer)
            except (Declined, KeysUnavailable) as error:
                attempt.record_decline(error.with_traceback(None))  # The traceback refers to ``attempt``.
                continue
            except RelayError:
                raise
            except APPLICATION_EXCEPTIONS as error:
                raise self._record_failure(index) from error

            if isinstance(result, Identity):
                return self._finalize(index, result, attempt, peer)
            if result is not None:
                return self._start_waiting(result, index, attempt, peer)
        if attempt.hello.password or attempt.hello.token:
            message = f"this kind of login is not accepted (auth.order){self._accepted_credentials}"
            wamp = wamp_hello_of(attempt.hello)
            if wamp is not None and wamp.method == TICKET and attempt.hello.password and self._config.jwt:
                message = f"the ticket is not a well-formed JSON Web Token, so it counts as a password; {message}"
            raise attempt.rejection(message)
        raise attempt.rejection(f"a token or password is needed{self._accepted_credentials}")

    def _find_addressee(self, decoy: Decoy) -> int:
        """Return the index of the plugin or webhook that accepted the original of ``decoy``."""
        if decoy.plugin_index is not None:
            return decoy.plugin_index
        for index, authenticator in enumerate(self._chain):
            if isinstance(authenticator, CallOutAuthenticator) and decoy.source == f"http:{authenticator.name}":
                return index
        # ``Unauthenticated`` would count as proof that the original was verified.
        raise AuthUnavailable("the authenticators changed while the token was checked; try again")

    def _start_waiting(
        self, pending_identity: Awaitable[Identity | None], index: int, attempt: _Attempt, peer: IPeer
    ) -> Awaitable[Identity]:
        if self.pending >= self._pending_max:
            for method in ("close", "cancel"):  # a coroutine has close(), a Deferred has cancel()
                if hasattr(pending_identity, method):
                    getattr(pending_identity, method)()
                    break
            if isinstance(pending_identity, Invocation):
                pending_identity.addErrback(discard_reported)
            raise AuthUnavailable("too many logins at once (auth.pending_max); try again")
        return self._wait(pending_identity, index, attempt, peer)

    async def _wait(
        self, pending_identity: Awaitable[Identity | None], index: int, attempt: _Attempt, peer: IPeer
    ) -> Identity:
        identity: Identity | None = None
        self.pending += 1
        try:
            identity = await pending_identity
        except (Declined, KeysUnavailable) as error:
            attempt.record_decline(error)
        except RelayError, CancelledError:
            raise
        except APPLICATION_EXCEPTIONS as error:
            raise self._record_failure(index) from error
        finally:
            self.pending -= 1

        if identity is not None:
            return self._finalize(index, identity, attempt, peer)
        if getattr(peer, "has_answered_challenge", False):
            # The answer has proved nothing, so it must not make the next authenticator's login a remembered one.
            peer.has_answered_challenge = False  # type: ignore[attr-defined]  # only relay's own peers have it
        result = self._try_from(index + 1, attempt, peer)
        return result if isinstance(result, Identity) else await result

    def _finalize(self, index: int, identity: Identity, attempt: _Attempt, peer: IPeer | None) -> Identity:
        """Fill in the identity's realm, source and time of login.

        Raises ``Unauthenticated`` if the identity has been revoked, or if the hello asks for a different realm.
        """
        granted_realm = identity.realm or attempt.realm
        check_realm(granted_realm)
        authenticator = self._chain[index]
        may_redirect = isinstance(authenticator, ProcedureAuthenticator) and authenticator.may_redirect
        if attempt.hello.realm not in ("", granted_realm) and not may_redirect:
            raise Unauthenticated(
                f"the credentials are for realm {granted_realm!r}, but the client asked for {attempt.hello.realm!r}"
            )

        lets_client_choose = isinstance(
            authenticator, AnonymousAuthenticator | GuestAuthenticator | ProcedureAuthenticator
        )
        completed = attrs.evolve(
            identity,
            realm=granted_realm,
            source=self._sources.source_of(authenticator, identity, peer),
            authenticated_at=attempt.began_at,
            expires_at=None if identity.expires_at is None else identity.expires_at + self._skew.behind_s(),
            plugin_index=index if index < self._plugin_count else None,
            has_listener_realm=not identity.realm and not lets_client_choose,
            is_helper=False,  # A plugin may have built the identity from what its client sent.
        )
        self._check_not_revoked(completed)
        self._sources.check_restricted(completed)
        return completed

    def _record_failure(self, index: int) -> AuthUnavailable:
        """Count an authenticator's unexpected exception. Must be called while that exception is being handled."""
        self.failures += 1
        if index >= self._plugin_count:  # A plugin's has been reported by its entry.
            name = self._chain[index].name
            suppressed = self._log_throttle.check(name)
            if suppressed is not None:
                log.failure("the authenticator {name} failed ({others} more suppressed)", name=name, others=suppressed)
        return AuthUnavailable()


def _enables_anonymous(listener: Listener) -> bool:
    return listener.anonymous is not None and listener.anonymous.access != "off"


def _describe_accepted_credentials(config: Auth) -> str:
    """Return the end of the error message for a client that no authenticator recognizes."""
    accepted = [CREDENTIAL_KINDS[setting] for setting in reachable_credential_settings(config)]
    return f"; this server checks {' or '.join(accepted)}" if accepted else ""


def _build_authenticators(
    config: Auth,
    reactor: IReactor,
    agent: IAgent | None,
    passwords: PasswordCheckPool,
    unix_time: Callable[[], float],
    skew: ClockSkew,
    hook_format: Callable[[str], HookFormat] | None,
    listeners: Sequence[Listener],
    review_sessions: Callable[[], None],
) -> dict[str, list[IAuthenticator]]:
    """Build the authenticators for the configured credentials.

    The result is keyed by kind of authenticator. JWT and HTTP authenticators can also be looked up by their name.
    """
    static_authenticator = StaticAuthenticator(config.static, passwords)
    by_name: dict[str, list[IAuthenticator]] = {kind: [] for kind in KINDS}
    key_authenticator = KeyAuthenticator(config.keys)
    if config.keys:
        by_name["key"].append(key_authenticator)
    if config.static:
        by_name["static"].append(static_authenticator)

    for issuer in config.jwt:
        authenticator = jwt_authenticator(
            issuer, agent=agent, clock=reactor, unix_time=unix_time, skew=skew, review_sessions=review_sessions
        )
        _add_named_authenticator(by_name, "jwt", authenticator)
    for webhook in config.http:
        if agent is None:
            raise ConfigError(f"auth.http {webhook.name!r} needs an HTTP client")
        if webhook.format == "relay":
            callout = CallOutAuthenticator(webhook, agent=agent, clock=reactor, unix_time=unix_time)
        else:
            assert hook_format is not None
            callout = ForeignCallOutAuthenticator(
                webhook,
                hook_format(webhook.format),
                listeners=listeners,
                agent=agent,
                clock=reactor,
                unix_time=unix_time,
            )
        _add_named_authenticator(by_name, "http", callout)
    return by_name


def _add_named_authenticator(
    by_name: dict[str, list[IAuthenticator]], kind: str, authenticator: IAuthenticator
) -> None:
    name = authenticator.name
    if any(name == other.name for other in by_name[kind]) or (name in by_name and name != kind):
        raise ConfigError(f"auth.{kind}: the name {name!r} is given twice")
    by_name[kind].append(authenticator)
    if name != kind:
        by_name[name] = [authenticator]
