"""TLS for listeners, with client certificates and automatic reloading of certificate files.

The files are checked every ``reload_check_s``. If a file's modification time, size or inode has changed, a new context
is created for future connections. This detects both overwritten and renamed files. If the new files are unusable, the
error is logged and the old context stays in use. This can happen briefly during a renewal, when the key has been
replaced but the certificate has not, or the reverse.

Only TLS 1.2 and 1.3 are allowed (RFC 9325), with forward secrecy and authenticated encryption, and without
renegotiation or compression. ALPN (RFC 7301) offers ``http/1.1`` and ``relay/1``, and ``h2`` if gRPC is enabled. An
idle connection frees its record buffers (34 KB each).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import NameOID
from OpenSSL import SSL
from twisted.internet.interfaces import IOpenSSLServerConnectionCreator, IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.protocols.tls import TLSMemoryBIOProtocol
from zope.interface import implementer

from relay import config
from relay.errors import ConfigError
from relay.protocols.tls_sni import SniCertificates

log = Logger()

CIPHERS: Final = b"ECDHE+AESGCM:ECDHE+CHACHA20:!aNULL:!eNULL"
ALPN: Final = (b"http/1.1", b"relay/1")
HTTP2: Final = b"h2"
"""The ALPN name of HTTP/2. A listener that serves nothing but gRPC prefers it.

Any other listener with gRPC selects it only if the client offers no other supported protocol. Browsers also offer
HTTP/2, but they must get HTTP/1.1, because relay does not serve web pages over HTTP/2.
"""
MQTT: Final = b"mqtt"
SESSION_CONTEXT: Final = b"relay"
"""The session ID context. OpenSSL requires one in order to resume sessions that use client certificates."""

Stamp = tuple[tuple[int, int, int], ...]


def context_of(options: config.Tls, protocols: Collection[str] = ()) -> SSL.Context:
    """Create an OpenSSL context for new connections, or raise a ``ConfigError`` that names the faulty file.

    ``protocols`` lists the listener's protocols. They determine which ALPN names the context accepts.
    """
    for path in (options.certificate, options.key, options.client_ca):
        if path:
            _check_readable(path)
    if options.directory and not os.path.isdir(options.directory):
        raise ConfigError(f"{options.directory}: there is no such directory")

    context = SSL.Context(SSL.TLS_SERVER_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.set_cipher_list(CIPHERS)
    context.set_options(SSL.OP_NO_COMPRESSION | SSL.OP_NO_RENEGOTIATION | SSL.OP_CIPHER_SERVER_PREFERENCE)
    context.set_mode(SSL.MODE_RELEASE_BUFFERS)
    context.set_session_id(SESSION_CONTEXT)
    context.set_alpn_select_callback(partial(_select_alpn, _alpn_names(protocols)))

    try:
        context.use_certificate_chain_file(options.certificate)
    except SSL.Error as error:
        raise ConfigError(f"{options.certificate}: no PEM certificate ({_describe_error(error)})") from None
    key = _private_key(options)
    try:
        context.use_privatekey(key)
        context.check_privatekey()
    except SSL.Error as error:
        raise ConfigError(
            f"{options.key}: not the private key of {options.certificate} ({_describe_error(error)})"
        ) from None

    if options.client_ca:
        try:
            context.load_verify_locations(options.client_ca)
            context.load_client_ca(os.fsencode(options.client_ca))
        except SSL.Error as error:
            raise ConfigError(f"{options.client_ca}: no PEM certificates ({_describe_error(error)})") from None
        required = SSL.VERIFY_FAIL_IF_NO_PEER_CERT if options.client_required else 0
        context.set_verify(SSL.VERIFY_PEER | required, _keep_openssl_verdict)
    elif options.client_required:
        raise ConfigError("tls.client_required needs tls.client_ca: a file of CA certificates for verifying clients")
    return context


def _private_key(options: config.Tls) -> Any:
    """Load the private key. May raise ``ConfigError``.

    The key is not loaded through OpenSSL's context, which would prompt for the password of an encrypted key.
    """
    password = str(options.key_password or "").encode() or None
    with open(options.key, "rb") as file:
        data = file.read()
    try:
        return load_pem_private_key(data, password)
    except TypeError:
        if password is None:
            raise ConfigError(f"{options.key}: the key is encrypted; give its password as tls.key_password") from None
        return load_pem_private_key(data, None)  # the key is not encrypted
    except (ValueError, UnsupportedAlgorithm) as error:
        problem = "no private key in PEM form" if password is None else "no private key, or tls.key_password is wrong"
        raise ConfigError(f"{options.key}: {problem} ({str(error).partition(chr(10))[0][:80]})") from None


def _check_readable(path: str) -> None:
    try:
        with open(path, "rb"):
            pass
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from None


def _describe_error(error: SSL.Error) -> str:
    reasons = error.args[0] if error.args else ()
    return reasons[0][2] if reasons else "it cannot be read"


def _alpn_names(protocols: Collection[str]) -> tuple[bytes, ...]:
    """Return the ALPN names for a listener with ``protocols``, in order of preference."""
    if set(protocols) == {"grpc"}:
        return (HTTP2, *ALPN)
    optional = [name for protocol, name in (("mqtt", MQTT), ("grpc", HTTP2)) if protocol in protocols]
    return (*ALPN, *optional)


def _select_alpn(supported: tuple[bytes, ...], connection: SSL.Connection, offered: list[bytes]) -> bytes:
    """Choose the ALPN protocol. If none matches, raise ``SSL.Error``, which sends the client an alert."""
    for name in supported:
        if name in offered:
            return name
    raise SSL.Error([("", "", f"no protocol in common: the client offers {b', '.join(offered)!r}")])


def _keep_openssl_verdict(connection: SSL.Connection, certificate: Any, error: int, depth: int, ok: int) -> bool:
    return bool(ok)


def common_name(transport: Any) -> str:
    """Return the common name of the verified client certificate, or "" if there is none."""
    # A connection that another worker has handed over arrives without its TLS layer.
    certificate = transport.getPeerCertificate() if hasattr(transport, "getPeerCertificate") else None
    if certificate is None:
        return ""
    names = certificate.to_cryptography().subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


@implementer(IOpenSSLServerConnectionCreator)
class TlsContexts:
    """Provides the TLS context for new connections, and rebuilds it when the certificate files change.

    Attributes:
        reloads, failures: The numbers of successful and failed reloads.
    """

    def __init__(
        self,
        options: config.Tls,
        clock: IReactorTime,
        load: Callable[[config.Tls], Any] = context_of,
    ) -> None:
        """Load the files. May raise ``ConfigError``."""
        self._load = load
        self.options = options
        self.reloads = 0
        self.failures = 0
        self._stamp = _stamp(options)
        self.sni_certificates = SniCertificates(load, _stamp)
        self.current = self._build_context(options)
        """The context for new connections, as returned by ``load``."""
        self._watch = LoopingCall(self.check)
        self._watch.clock = clock

    def start(self) -> None:
        """Start watching the files."""
        if not self._watch.running:
            self._watch.start(self.options.reload_check_s, now=False)

    def stop(self) -> None:
        """Stop watching the files."""
        if self._watch.running:
            self._watch.stop()

    def configure(self, options: config.Tls) -> None:
        """Switch to new TLS settings, or raise ``ConfigError`` without changing anything."""
        stamp = _stamp(options)
        self.current = self._build_context(options)
        self._stamp = stamp

        running = self._watch.running
        self.stop()
        self.options = options
        if running:
            self.start()

    def check(self) -> None:
        """Reload the files if any of them has changed."""
        stamp = _stamp(self.options)
        self.sni_certificates.scan(self.options)
        if stamp == self._stamp:
            return

        self._stamp = stamp
        try:
            self.current = self._build_context(self.options)
        except ConfigError as error:
            self.failures += 1
            log.error("reloading the certificate failed; the old one stays in use: {error}", error=str(error))
        else:
            self.reloads += 1
            log.info("reloaded the certificate {certificate}", certificate=self.options.certificate)

    def _build_context(self, options: config.Tls) -> Any:
        context = self._load(options)
        self.sni_certificates.scan(options)
        if options.directory:
            context.set_tlsext_servername_callback(self.sni_certificates.choose)
        return context

    # --- IOpenSSLServerConnectionCreator ----------------------------------------------------------------------------

    def serverConnectionForTLS(self, tlsProtocol: TLSMemoryBIOProtocol) -> SSL.Connection:  # noqa: N803
        """Create the OpenSSL connection for a new client."""
        return SSL.Connection(self.current, None)


def _stamp(options: config.Tls) -> Stamp:
    """Return the modification time, size and inode of each file, or zeros for a missing one."""
    stamps = []
    for path in (options.certificate, options.key, options.client_ca):
        try:
            status = os.stat(path) if path else None
        except OSError:
            status = None
        stamps.append((status.st_mtime_ns, status.st_size, status.st_ino) if status else (0, 0, 0))
    return tuple(stamps)
