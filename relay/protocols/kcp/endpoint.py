"""Creates the port, session options and cipher for a listener with ``transport: kcp``."""

from __future__ import annotations

import os
import time
from socket import socket

import msgspec

from relay.config.kcp import Kcp
from relay.errors import ConfigError
from relay.protocols.datagram.endpoint import DatagramEndpoint
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.kcp.port import KcpPort
from relay.util.reactor_interface import IReactor
from relay.wire.kcp.ciphers import KEYLESS, DatagramCipher, cipher_of, key_of
from relay.wire.kcp.options import KcpOptions, options_for


def options_of(settings: Kcp) -> KcpOptions:
    """Return the session options of the configured KCP profile, with any overrides applied. Raises ``ConfigError``."""
    overrides = {"ack_interval_ms": settings.ack_interval_ms}
    if settings.window:
        overrides |= {"send_window": settings.window, "receive_window": settings.window}
    if settings.rate_bytes_max:
        overrides["rate_bytes_max"] = settings.rate_bytes_max
    profile_options = options_for(settings.profile, settings.error_correction, settings.mtu)
    return msgspec.structs.replace(profile_options, **overrides)


def cipher_for(settings: Kcp) -> DatagramCipher:
    """Create the configured cipher with its key. Raises ``ConfigError``."""
    if settings.cipher in KEYLESS:
        return cipher_of(settings.cipher, b"")
    if not settings.key:
        raise ConfigError(f"key: the cipher {settings.cipher} needs a key")
    return cipher_of(settings.cipher, key_of(str(settings.key)))


class KcpEndpoint(DatagramEndpoint):
    """Listens for KCP. The factory builds a protocol for each session, or for each smux stream.

    The constructor raises ``ConfigError`` if the settings are invalid.
    """

    def __init__(
        self, reactor: IReactor, settings: Kcp, address: str, reuse_port: bool, inherited: socket | None = None
    ) -> None:
        super().__init__(reactor, address, reuse_port, inherited)
        self._settings = settings
        self._options = options_of(settings)
        self._cipher = cipher_for(settings)

    def build_port(self, factory: ProtocolDetectorFactory) -> KcpPort:
        return KcpPort(factory, self._settings, self._options, self._cipher, self._reactor, time.monotonic, os.urandom)
