"""From a listener of the configuration to its QUIC port: certificates, key log, socket.

aioquic is an extra (``pip install relay-messaging[quic]``): nothing here imports it before a listener asks for QUIC.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Collection
from socket import socket
from typing import TYPE_CHECKING, Any, TextIO

from cryptography.x509 import load_pem_x509_certificates
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from twisted.logger import Logger
from zope.interface import implementer

from relay import config
from relay.config.quic import Quic
from relay.dialects.registry import MQTT, RELAY
from relay.errors import ConfigError
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.tls import TlsContexts, context_of

if TYPE_CHECKING:
    from aioquic.quic.configuration import QuicConfiguration

log = Logger(namespace="relay.protocols.quic_endpoint")

DATAGRAM_FRAME_BYTES_MAX = 65_535
"""What is taken in a DATAGRAM frame; how much fits is the packet's business."""


def check_package() -> None:
    """Raises ``ConfigError`` when aioquic is not installed, or not one that is known to work."""
    try:
        import relay.wire.quic_connection  # noqa: F401 - whether it can be imported is the question
    except ImportError as error:
        raise ConfigError(f"transport quic needs aioquic: pip install 'relay-messaging[quic]' ({error})") from None


def certificate_of(options: config.Tls) -> QuicConfiguration:
    """aioquic's configuration with the certificate of a listener, and nothing else. Raises ``ConfigError``."""
    check_package()
    context_of(options)  # says what is wrong with the files, and that they fit
    from aioquic.quic.configuration import QuicConfiguration

    made = QuicConfiguration(is_client=False)
    try:
        if options.client_ca:
            made.verify_mode = ssl.CERT_REQUIRED if options.client_required else ssl.CERT_OPTIONAL
            with open(options.client_ca, "rb") as file:
                made.cadata = file.read()
            load_pem_x509_certificates(made.cadata)
        made.load_cert_chain(options.certificate, options.key, str(options.key_password or "").encode() or None)
    except (ValueError, TypeError, IndexError, OSError) as error:
        raise ConfigError(f"{options.key}: not usable for QUIC ({error})") from None
    return made


@implementer(IStreamServerEndpoint)
class QuicEndpoint:
    """Listens as an endpoint for streams does. ``given``: as for UDP. Listening raises ``ConfigError``
    or ``OSError``."""

    def __init__(
        self,
        reactor: Any,
        settings: Quic,
        contexts: TlsContexts,
        address: str,
        reuse_port: bool,
        given: socket | None = None,
        protocols: Collection[str] = (RELAY,),
    ) -> None:  # Any: IReactorFDSet
        self._reactor = reactor
        self._settings = settings
        self._contexts = contexts
        self._address = address
        self._reuse_port = reuse_port
        self._given = given
        self._protocols = protocols
        self._made: QuicConfiguration | None = None
        self._loaded: object = None
        self._keys: TextIO | None = None

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """A port that is listened on; ``factory`` says who may come in."""
        assert isinstance(factory, ProtocolDetectorFactory)
        from relay.protocols.quic.port import QuicPort

        self._keys = key_log(self._settings.key_log)
        port = QuicPort(factory, self._settings, self.configuration, self._reactor, time.monotonic, os.urandom)
        return port.listen_at(self._address, self._reuse_port, self._given)

    def configuration(self) -> QuicConfiguration:
        """For a new connection: with the certificate as it is now."""
        loaded = self._contexts.current
        if self._made is None or loaded is not self._loaded:
            self._loaded = loaded
            self._made = server_configuration(loaded, self._settings, self._keys, self._protocols)
        return self._made


def server_configuration(
    loaded: QuicConfiguration, settings: Quic, keys: TextIO | None, protocols: Collection[str] = (RELAY,)
) -> QuicConfiguration:
    """What ``certificate_of`` has loaded, with the options of a listener and the ``protocols`` that it names."""
    from aioquic.quic.configuration import QuicConfiguration

    from relay.wire.quic_connection import ALPN, ALPN_MQTT, CONNECTION_ID_BYTES, WINDOW_BYTES

    names = [name for protocol, name in ((RELAY, ALPN), (MQTT, ALPN_MQTT)) if protocol in protocols]
    return QuicConfiguration(
        is_client=False,
        alpn_protocols=names or None,  # Cable's clients name none
        certificate=loaded.certificate,
        certificate_chain=loaded.certificate_chain,
        private_key=loaded.private_key,
        cadata=loaded.cadata,
        verify_mode=loaded.verify_mode,
        connection_id_length=CONNECTION_ID_BYTES,
        idle_timeout=settings.idle_timeout_s,
        max_datagram_size=settings.mtu_bytes,
        max_datagram_frame_size=DATAGRAM_FRAME_BYTES_MAX,
        max_stream_data=WINDOW_BYTES,
        secrets_log_file=keys,
    )


def key_log(path: str) -> TextIO | None:
    """The file that gets the keys, readable by its owner alone; None for no path. Raises ``ConfigError``."""
    if not path:
        return None
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    except OSError as error:
        raise ConfigError(f"quic.key_log: {path}: {error.strerror}") from None
    log.warn("the node writes the keys of all QUIC connections to {path}: who has it can read them", path=path)
    return os.fdopen(descriptor, "a", buffering=1)
