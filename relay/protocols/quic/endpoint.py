"""Creates the port for a listener with ``transport: quic``, and sets up its certificates and TLS key log.

aioquic is optional (the ``quic`` extra), so it is imported only when a listener uses QUIC.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Collection
from functools import partial
from socket import socket
from typing import TYPE_CHECKING, TextIO

from cryptography.x509 import load_pem_x509_certificates
from twisted.logger import Logger

from relay import config
from relay.config.quic import Quic
from relay.dialects.registry import MQTT, RELAY
from relay.errors import ConfigError
from relay.protocols.datagram.endpoint import DatagramEndpoint
from relay.protocols.datagram.port import DatagramPort
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.tls import TlsContexts, context_of
from relay.util import platforms
from relay.util.extras import install_hint
from relay.util.reactor_interface import IReactor

if TYPE_CHECKING:
    from aioquic.quic.configuration import QuicConfiguration

log = Logger()

DATAGRAM_FRAME_BYTES_MAX = 65_535
"""The largest DATAGRAM frame that we accept. In practice, the packet size is the limit."""


def check_package() -> None:
    """Raise ``ConfigError`` unless a supported version of aioquic is installed."""
    try:
        import relay.wire.quic_connection  # noqa: F401 - Imported only to see whether that works.
    except ImportError as error:
        raise ConfigError(f"transport quic needs aioquic ({error}); {install_hint('quic')}") from None


def certificate_of(options: config.Tls) -> QuicConfiguration:
    """Return an aioquic configuration that holds only a listener's certificates. Raises ``ConfigError``."""
    check_package()
    context_of(options)  # Reports problems with the files, and checks that the key matches the certificate.
    from aioquic.quic.configuration import QuicConfiguration

    from relay.protocols.quic.client_certificates import verify_client

    configuration = QuicConfiguration(is_client=False)
    try:
        if options.client_ca:
            configuration.verify_mode = ssl.CERT_REQUIRED if options.client_required else ssl.CERT_OPTIONAL
            with open(options.client_ca, "rb") as file:
                authorities = load_pem_x509_certificates(file.read())
            configuration.certificate_verifier = partial(verify_client, authorities)
        password = str(options.key_password or "").encode() or None
        configuration.load_cert_chain(options.certificate, options.key, password)
    except (ValueError, TypeError, IndexError, OSError) as error:
        raise ConfigError(f"{options.key}: not usable for QUIC ({error})") from None
    return configuration


class QuicEndpoint(DatagramEndpoint):
    """Listens for QUIC, using the listener's current certificate for each new connection."""

    def __init__(
        self,
        reactor: IReactor,
        settings: Quic,
        contexts: TlsContexts,
        address: str,
        reuse_port: bool,
        inherited: socket | None = None,
        protocols: Collection[str] = (RELAY,),
    ) -> None:
        super().__init__(reactor, address, reuse_port, inherited)
        self._settings = settings
        self._contexts = contexts
        self._protocols = protocols
        self._configuration: QuicConfiguration | None = None
        self._loaded: object = None
        self._key_log_file: TextIO | None = None

    def build_port(self, factory: ProtocolDetectorFactory) -> DatagramPort:
        from relay.protocols.quic.port import QuicPort

        self._key_log_file = key_log(self._settings.key_log)
        return QuicPort(factory, self._settings, self.configuration, self._reactor, time.monotonic, os.urandom)

    def configuration(self) -> QuicConfiguration:
        """Return the configuration for a new connection, rebuilding it if the certificate was reloaded."""
        loaded = self._contexts.current
        if self._configuration is None or loaded is not self._loaded:
            self._loaded = loaded
            self._configuration = server_configuration(loaded, self._settings, self._key_log_file, self._protocols)
        return self._configuration


def server_configuration(
    loaded: QuicConfiguration, settings: Quic, keys: TextIO | None, protocols: Collection[str] = (RELAY,)
) -> QuicConfiguration:
    """Combine the result of ``certificate_of`` with a listener's settings and ``protocols``."""
    from aioquic.quic.configuration import QuicConfiguration

    from relay.wire.quic_connection import ALPN, ALPN_MQTT, CONNECTION_ID_BYTES, WINDOW_BYTES

    alpn_names = [name for protocol, name in ((RELAY, ALPN), (MQTT, ALPN_MQTT)) if protocol in protocols]
    return QuicConfiguration(
        is_client=False,
        alpn_protocols=[*alpn_names, *settings.alpn] or None,  # By default, Cable and erpc clients do not use ALPN.
        certificate=loaded.certificate,
        certificate_chain=loaded.certificate_chain,
        private_key=loaded.private_key,
        certificate_verifier=loaded.certificate_verifier,
        verify_mode=loaded.verify_mode,
        connection_id_length=CONNECTION_ID_BYTES,
        idle_timeout=settings.idle_timeout_s,
        max_datagram_size=settings.mtu_bytes,
        max_datagram_frame_size=DATAGRAM_FRAME_BYTES_MAX,
        max_stream_data=WINDOW_BYTES,
        secrets_log_file=keys,
    )


def key_log(path: str) -> TextIO | None:
    """Open the TLS key log, readable only by its owner, or return None if ``path`` is empty. Raises ``ConfigError``."""
    if not path:
        return None
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | platforms.O_BINARY, 0o600)
    except OSError as error:
        raise ConfigError(f"quic.key_log: {path}: {error.strerror}") from None
    log.warn("the node writes the keys of all QUIC connections to {path}: it can be used to decrypt them", path=path)
    return os.fdopen(descriptor, "a", buffering=1, encoding="utf-8")
