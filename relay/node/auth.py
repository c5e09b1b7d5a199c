"""The authentication service: authenticators, token revocations and the thread pool for password hashing."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import structs
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool

from relay.admin.key_sessions import SOURCE, ApiKeySessions, key_session_error, looks_like_key
from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.config.auth import ListenerAnonymous
from relay.core.auth.chain import (
    AuthenticatorChain,
    authenticating_plugins,
    external_credential_setting,
)
from relay.core.auth.cookies import CookieLogins
from relay.core.auth.dynamic import ProcedureCaller, has_authorizer, install_authorizer
from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.revocation_catch_up import RevocationCatchUp
from relay.core.auth.revocation_sync import RevocationSync
from relay.core.auth.revocations import Revocations, longest_leeway_s, may_be_revoked
from relay.core.identity import Identity
from relay.errors import ConfigError, Unauthenticated
from relay.interfaces import IPeer
from relay.interfaces.problems import Problem
from relay.node.checks.auth import login_settings
from relay.node.checks.guests import check_guests_beside_plugins
from relay.node.checks.warnings import anonymous_name_warnings
from relay.node.core import CoreService
from relay.node.hook_formats import hook_format
from relay.node.service import NodeService, NodeServices
from relay.util.threads import FULL_AFTER_S
from relay.wire.handshake import Hello

if TYPE_CHECKING:
    from relay.redis.users import RedisUserDirectory

log = Logger()


class AuthService(NodeService):
    """Authenticates clients.

    It uses the API keys, the configured authenticators, the authenticators of plugins, and the Redis user directory.

    Attributes:
        await_revocations: Returns None if the revocations are current, and otherwise something to wait for. Both ways
            can raise ``Unavailable``. The Redis store replaces it, because it can fall behind at any time.
        cookies: The logins that WAMP clients can repeat with a cookie.
    """

    def __init__(self, node: NodeServices) -> None:
        config = node.config
        self._node = node
        self._threads = ThreadPool(0, max(1, config.auth.scrypt_threads_max), "relay-scrypt")
        self._passwords = PasswordCheckPool(node.reactor, self._threads, config.auth.scrypt_threads_max)
        self._backlog_since_s = math.inf

        # Tokens expire by the hub's clock, which in a cluster may differ from the system's. Revocations must too.
        in_thread = partial(deferToThreadPool, node.reactor, self._threads)
        core = node[CoreService]
        self.revocations = Revocations(
            Path(config.data),
            core.hub.unix_time,
            in_thread,
            node.owns_data,
            core.is_time_trusted,
            core.hub.clock_skew,
            lambda: longest_leeway_s(core.hub.config.auth),
        )
        self.revocation_sync = RevocationSync(core.hub, core.sessions, self.revocations)
        self.catch_up = RevocationCatchUp(core.hub)
        self.await_revocations: Callable[[], Awaitable[None] | None] = self.catch_up.check_login

        self.api_keys = ApiKeySessions(config.api)
        self._redis_users = redis_user_directory(node)
        self._guest_listeners = _with_own_guest_rules(config.listeners)
        self._chain = self._build_chain(config)
        self._default_realms = _default_realms(config)
        self._warn_about_plugins(config)
        self.cookies = CookieLogins(core.hub, core.sessions, self.revocation_sync)
        core.hub.on_logout.append(self.cookies.log_out)

        node[CoreService].sessions.rights.reviewers[""] = lambda identity: self._chain.revalidate(identity)
        node[CoreService].sessions.rights.reviewers[SOURCE] = self.api_keys.review
        node[CoreService].sessions.rights.admitters.append(self._as_admitted_on)
        self._install_authorizer(config)

    def identify(self, hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity]:
        """Authenticate a client from its handshake request (hello). See ``AuthenticatorChain.identify``."""
        key_identity = self.api_keys.identify(hello, peer.listener)
        if key_identity is not None:
            return key_identity
        try:
            identity = self.cookies.identify(hello, peer, self._ask_chain)
        except Unauthenticated:
            if looks_like_key(hello.token):
                raise key_session_error(peer.listener) from None
            raise
        if not isinstance(identity, Identity) and looks_like_key(hello.token):
            identity = _explain_refused_key(identity, peer.listener)
        if self._redis_users is not None:
            identity = self._redis_users.admit(identity)
        if not isinstance(identity, Identity):
            return self._confirm(identity, peer)
        pending = self._await_revocations_of(identity, peer)
        return identity if pending is None else self._recheck_after(pending, identity)

    def _ask_chain(self, hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity]:
        return self._chain.identify(hello, peer, self._default_realms.get(peer.listener, "default"))

    def _as_admitted_on(self, identity: Identity, peer: IPeer) -> Identity:
        self.api_keys.check_listener(identity, peer.listener)
        return self._chain.as_admitted_on(identity, peer, self._default_realms.get(peer.listener, "default"))

    def _await_revocations_of(self, identity: Identity, peer: IPeer | None) -> Awaitable[None] | None:
        """Call ``await_revocations``, unless no revocation that this process has missed could refuse ``identity``."""
        if not may_be_revoked(identity):
            return None
        if peer is not None and self.cookies.is_new_login(identity, peer):
            return None
        return self.await_revocations()

    async def _confirm(self, authentication: Awaitable[Identity], peer: IPeer | None = None) -> Identity:
        identity = await authentication
        pending = self._await_revocations_of(identity, peer)
        return identity if pending is None else await self._recheck_after(pending, identity)

    async def _recheck_after(self, pending: Awaitable[None], identity: Identity) -> Identity:
        await pending
        self.revocations.check(identity)
        return identity

    async def identify_token(self, token: str, realm: str) -> Identity:
        """Verify a JSON Web Token and return its identity. See ``AuthenticatorChain.identify_token``."""
        return await self._confirm(self._chain.identify_token(token, realm))

    def token_lifetime_s(self) -> float:
        """Return how long any token or cookie is accepted after it was issued. It may be infinite."""
        if authenticating_plugins(self._node[CoreService].plugins):
            return math.inf  # A plugin may have tokens of its own.
        config = self._node.config
        lifetimes_s = [issuer.age_s_max or math.inf for issuer in config.auth.jwt]
        listeners = (*config.listeners, *config.standby_listeners)
        lifetimes_s += [listener.wamp.cookie.lifetime_s for listener in listeners if listener.wamp.cookie is not None]
        return max(lifetimes_s, default=0)

    def startService(self) -> None:
        """Start the thread pool, and accept revocations from other processes."""
        super().startService()
        self._threads.start()
        requests = self._node[CoreService].hub.peer_requests
        if requests is not None:
            self.revocation_sync.serve(requests)
            self.cookies.serve(requests)
            if self.await_revocations == self.catch_up.check_login:
                self.catch_up.hold_logins()

    def stopService(self) -> None:
        """Cancel pending authentication requests and stop the thread pool."""
        super().stopService()
        self.catch_up.stop()
        self._chain.stop()
        self._threads.stop()

    def tick(self, now_s: float) -> None:
        """Maintain the lists of revocations and cookies."""
        self.catch_up.start()
        self.revocation_sync.poll(now_s)
        self.cookies.remove_expired(now_s)
        self._backlog_since_s = min(self._backlog_since_s, now_s) if self._passwords.has_backlog else math.inf

    def problems(self) -> list[Problem]:
        """Report damaged revocations, and logins that wait."""
        problems = self._password_problems()
        if self.revocations.damaged_rows:
            message = "a shared revocation is damaged, so its token or users cannot log in; revoke them again"
            problems.append(Problem("damage", message))
        return problems

    def _password_problems(self) -> list[Problem]:
        """Report that logins have been waiting for the threads that check passwords."""
        if not self._passwords.has_backlog or self._node.reactor.seconds() - self._backlog_since_s < FULL_AFTER_S:
            return []
        message = (
            f"all {self._threads.max} threads that check passwords are busy, and more logins are waiting; "
            "raise auth.scrypt_threads_max, or use tokens"
        )
        return [Problem("threads", message)]

    def reconfigure(self, config: Config) -> None:
        """Switch to the new authenticators and default realms, and recheck the permissions of all open sessions."""
        chain = self._build_chain(config)
        self._install_authorizer(config)
        chain.inherit_keys(self._chain)
        self._chain.stop()
        self._chain = chain
        self._guest_listeners = _with_own_guest_rules((*config.listeners, *self._removed_listeners(config)))
        self.api_keys.configure(config.api)
        self._node[CoreService].sessions.rights.review_all()
        self._default_realms = _default_realms(config)

    def _warn_about_plugins(self, config: Config) -> None:
        """Warn that a plugin's authenticator changes how anonymous clients are treated.

        Once users can be authenticated, an anonymous client that gives a user name is rejected by default, because it
        could pose as a real user. If a plugin is the only authenticator, the warning has to come from here, because the
        configuration check does not load plugins.
        """
        plugins = authenticating_plugins(self._node[CoreService].plugins)
        if not plugins or login_settings(config):
            return
        for text in anonymous_name_warnings(config, f"the plugin {plugins[0].name}", plugins):
            log.warn("{sentence}", sentence=text)

    def _install_authorizer(self, config: Config) -> None:
        """Install the authorizer hook if an authorizer is configured.

        The hook is installed only once, and reads the current settings each time it runs.
        """
        if has_authorizer(config.auth):
            core = self._node[CoreService]
            install_authorizer(core.hub, core.router)

    def _removed_listeners(self, config: Config) -> list[Listener]:
        """Return the former listeners that had their own rules for guests, with anonymous access turned off.

        Their sessions outlive them. A guest would otherwise be checked against ``auth.anonymous``, and gain by it.
        """
        labels = {listener.label for listener in config.listeners}
        removed = [listener for listener in self._guest_listeners if listener.label not in labels]
        return [structs.replace(listener, anonymous=ListenerAnonymous(access="off")) for listener in removed]

    def _build_chain(self, config: Config) -> AuthenticatorChain:
        core = self._node[CoreService]
        for problem in check_guests_beside_plugins(config, core.plugins):
            raise ConfigError(problem)

        plugins = list(core.plugins)
        if self._redis_users is not None and external_credential_setting(config):
            plugins.append(self._redis_users)

        uses_http = config.auth.http or any(issuer.jwks_url for issuer in config.auth.jwt)
        return AuthenticatorChain(
            config.auth,
            self._node.reactor,
            core.http_client() if uses_http else None,
            self._threads,
            plugins,
            core.hub.clock_watch.check,
            self.revocations.check,
            not external_credential_setting(config),
            ProcedureCaller(core.hub, core.router),
            (*config.listeners, *self._removed_listeners(config)),
            self._passwords,
            factories=[integration.authenticators for integration in BUILTIN_INTEGRATIONS],
            hook_format=hook_format,
            login_time=self.revocations.login_time,
            host=core.host,
            skew=core.hub.clock_skew,
            review_sessions=core.sessions.rights.review_all,
        )


def redis_user_directory(node: NodeServices) -> RedisUserDirectory | None:
    """Return the directory for ``redis.users``, or None if that section is absent."""
    if node.config.redis is None:
        return None
    from relay.node.redis.users import RedisUserService

    return node[RedisUserService].users


def _with_own_guest_rules(listeners: Iterable[Listener]) -> list[Listener]:
    """Return the listeners whose guests have their own permissions, or are described differently to an authorizer."""
    return [each for each in listeners if each.anonymous is not None or each.wamp.follows_crossbar]


def _default_realms(config: Config) -> dict[str, str]:
    """Map each listener to its default realm, which is used if a client's credentials do not name a realm."""
    return {listener.label: listener.realm for listener in config.listeners}


async def _explain_refused_key(pending: Awaitable[Identity], listener: str) -> Identity:
    """Wait for the authenticators to judge what looks like an API key, and name the remedy if they refuse it."""
    try:
        return await pending
    except Unauthenticated:
        raise key_session_error(listener) from None
