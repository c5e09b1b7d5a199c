"""Declares what the support for Fabrica and its Janus gateway adds to a node."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from relay.compat.base import BuiltinIntegration
from relay.dialects.spec import ANY, DialectSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from relay.config import Config, Listener
    from relay.config.auth import Auth
    from relay.core.auth.sources import ConfiguredAuthenticator
    from relay.dialects.base import ListenerSettings
    from relay.wire.contracts import BoundedDialect


def _create_fabrica(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.fabrica.protocol.dialect import FabricaProtocol

    return FabricaProtocol(settings)


def _create_janus(settings: ListenerSettings) -> BoundedDialect:
    from relay.compat.fabrica.protocol.janus import JanusProtocol

    return JanusProtocol(settings)


class FabricaIntegration(BuiltinIntegration):
    """The client protocols of Fabrica and Janus, and Janus's tokens."""

    dialects = (
        DialectSpec(
            name="fabrica",
            protocol="fabrica",
            first=ANY,
            stream=_create_fabrica,
            bare=True,
            star_origin=True,
            messages=_create_fabrica,
        ),
        DialectSpec(
            name="janus",
            protocol="janus",
            first=ANY,
            stream=_create_janus,
            bare=True,
            star_origin=True,
            messages=_create_janus,
        ),
    )

    def check_listener(self, listener: Listener, path: str) -> Iterable[str]:
        from relay.node.checks.common import check_section_is_used, errors_from

        yield from check_section_is_used(listener, path, "fabrica")
        yield from check_section_is_used(listener, path, "janus")
        if "janus" in listener.protocols and listener.janus.encrypted:
            from relay.compat.fabrica.protocol.keys import load_keys

            yield from errors_from(f"{path}.janus", load_keys, listener.janus)

    def guard_warnings(self, listener: Listener, path: str) -> Iterable[str]:
        if listener.janus.client_key and not listener.janus.encrypted:
            yield f"{path}.janus.client_key: is checked only in the key exchange; remove `encrypted: false`"

    def warnings(self, config: Config) -> Iterable[str]:
        from relay.compat.fabrica.variables import variable_warnings

        return variable_warnings(config, os.environ)

    def trace_attributes(self, config: Config) -> dict[str, str]:
        from relay.compat.fabrica.variables import trace_attributes

        return trace_attributes(config, os.environ)

    def authenticators(self, config: Auth, unix_time: Callable[[], float]) -> Iterable[ConfiguredAuthenticator]:
        if config.janus is not None:
            from relay.compat.fabrica.janus_auth import JanusAuthenticator

            yield JanusAuthenticator(config.janus, unix_time)


INTEGRATION: Final = FabricaIntegration()
