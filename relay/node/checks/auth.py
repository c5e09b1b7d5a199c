"""Checks the ``auth`` section."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.core.auth.chain import AuthenticatorChain, allows_anonymous, external_credential_setting
from relay.dialects.registry import PROXY
from relay.errors import ConfigError
from relay.node.checks.common import errors_from
from relay.node.endpoints import parse_endpoint


def check_anonymous(config: Config) -> Iterator[str]:
    """Reject anonymous access on addresses that other machines can reach, unless ``auth.allow_anonymous`` is set."""
    auth = config.auth
    if auth.allow_anonymous or not allows_anonymous(auth, not external_credential_setting(config)):
        return
    for index, listener in enumerate(config.listeners):
        try:
            parsed_address = parse_endpoint(listener.address)
        except ConfigError:
            continue  # check_listeners reports it
        if listener.anonymous is not None:
            continue  # its own section says who may connect
        if not parsed_address.is_local and _may_admit_anonymous(listener):
            yield (
                f"listeners[{index}].address: other machines can reach {listener.address}, and anonymous sessions are "
                "allowed. Listen on 127.0.0.1, set auth.anonymous.enabled: false, or confirm it with "
                "auth.allow_anonymous: true, or for this listener alone with anonymous.access: public"
            )


def _may_admit_anonymous(listener: Listener) -> bool:
    if listener.transport == "stun":
        return False
    exempt_protocols = [PROXY]
    for integration in BUILTIN_INTEGRATIONS:
        exempt_protocols += integration.self_authenticating_protocols
    return len(listener.protocols) != 1 or listener.protocols[0] not in exempt_protocols


def check_authentication(config: Config) -> Iterator[str]:
    """Build the authenticators as the node would, to report bad keys and files before start-up."""
    unused: Any = object()  # the reactor, HTTP client and thread pool are not used until a client connects
    factories = [integration.authenticators for integration in BUILTIN_INTEGRATIONS]
    chain = partial(AuthenticatorChain, listeners=config.listeners, factories=factories)
    yield from errors_from("", chain, config.auth, unused, unused, unused, (), lambda: 0.0)
