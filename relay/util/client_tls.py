"""TLS for outgoing Twisted connections.

Twisted's ``optionsForClientTLS`` is not used. It accepts a certificate for any name if the certificate has no usable
``subjectAltName``, and it rejects host names with an underscore.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from OpenSSL import SSL, crypto
from service_identity import CertificateError
from service_identity.hazmat import DNS_ID, DNSPattern, IPAddress_ID, IPAddressPattern
from twisted.internet import ssl
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.error import VerifyError
from twisted.internet.interfaces import IOpenSSLClientConnectionCreator
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config._server_address import TlsParameters
from relay.util.system_trust import find_system_authorities

END_OF_CERTIFICATE: Final = b"-----END CERTIFICATE-----"


class CertificateRefused(Exception):
    """The server's certificate is not trusted, or is for another name.

    Attributes:
        is_first_handshake: Whether no data can have been sent. With TLS 1.2, a server can renegotiate later.
    """

    is_first_handshake = False


class TlsContext:
    """The loaded files of ``TlsParameters``, which connections to any number of hosts can share.

    The constructor raises ``OSError`` if a file cannot be read, and ``ValueError`` if its contents are unusable.
    """

    def __init__(self, parameters: TlsParameters) -> None:
        self._parameters = parameters
        options_class = ssl.CertificateOptions
        if parameters.ca:
            trust_root = ssl.trustRootFromCertificates(_load_authorities(Path(parameters.ca)))
        else:
            options_class = _SystemTrustOptions
            trust_root = ssl.platformTrust()

        own = None
        intermediates = None
        if parameters.certificate:
            own = _load_own_certificate(parameters)
            intermediates = _load_intermediates(Path(parameters.certificate))
        self._options = options_class(
            privateKey=None if own is None else own.privateKey.original,
            certificate=None if own is None else own.original,
            extraCertChain=intermediates,
            trustRoot=trust_root,
            acceptableProtocols=parameters.protocols,
        )

    def creator_for(self, host: str) -> IOpenSSLClientConnectionCreator:
        """Return the argument for ``startTLS`` on a connection to ``host``. Raises ``ValueError`` if it is no name."""
        return _VerifyingCreator(self._options, self._parameters.names or (host,))


class _SystemTrustOptions(ssl.CertificateOptions):
    """Adds the system's authorities that ``platformTrust`` misses. Loading is slow, so it waits for a connection."""

    _has_authorities = False

    def getContext(self) -> SSL.Context:  # noqa: N802 - Twisted's name
        context = super().getContext()
        if not self._has_authorities:
            _add_system_authorities(context)
            self._has_authorities = True
        return context


def _add_system_authorities(context: SSL.Context) -> None:
    authorities = find_system_authorities()
    store = context.get_cert_store()
    assert store is not None
    if authorities.file:
        with suppress(crypto.Error):  # OpenSSL ignores an unusable SSL_CERT_FILE too, and goes on to SSL_CERT_DIR.
            store.load_locations(authorities.file)
    for certificate in authorities.certificates:
        store.add_cert(crypto.load_certificate(crypto.FILETYPE_ASN1, certificate))


@implementer(IOpenSSLClientConnectionCreator)
class _VerifyingCreator:
    """Creates connections that accept only a trusted certificate for one of ``names``."""

    def __init__(self, options: ssl.CertificateOptions, names: Sequence[str]) -> None:
        self._options = options
        self._name = names[0]
        self._identities = [_identity_of(name) for name in names]

    def clientConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:  # noqa: N803 - Twisted's names
        def verify(connection: SSL.Connection, certificate: crypto.X509, code: int, depth: int, trusted: int) -> bool:
            reason = ""
            if not trusted:
                reason = _describe_distrust(code)
            elif depth == 0:
                reason = self._describe_mismatch(certificate.to_cryptography())
            if reason:
                error = CertificateRefused(f"certificate verify failed: the certificate of {self._name} {reason}")
                error.is_first_handshake = connection.get_finished() is None
                tlsProtocol.failVerification(Failure(error))
            return not reason

        connection = self._options.clientConnectionForTLS(tlsProtocol)
        if isinstance(self._identities[0], DNS_ID):  # RFC 6066 does not allow an IP address here.
            connection.set_tlsext_host_name(self._identities[0].hostname)
        connection.set_verify(SSL.VERIFY_PEER, verify)
        return connection

    def _describe_mismatch(self, certificate: x509.Certificate) -> str:
        """Return why the certificate is not for any of the names, or "" if it is."""
        for pattern in _patterns_of(certificate):
            if any(identity.verify(pattern) for identity in self._identities):
                return ""
        return "is for another name; connect to that name, or issue it again with this one as a subjectAltName"


def _identity_of(name: str) -> DNS_ID | IPAddress_ID:
    if isIPAddress(name) or isIPv6Address(name):
        return IPAddress_ID(name.partition("%")[0])
    try:
        return DNS_ID(name.removesuffix("."))
    except ValueError:
        raise ValueError(f"{name!r} is not a host name") from None


def _patterns_of(certificate: x509.Certificate) -> Iterator[DNSPattern | IPAddressPattern]:
    names: Iterable[x509.GeneralName]
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        # Plain ``openssl req`` makes such certificates, and curl and Python accept them.
        names = _common_names(certificate)

    for name in names:
        if isinstance(name, x509.IPAddress):
            yield IPAddressPattern(name.value)  # type: ignore[arg-type]  # only name constraints hold networks
        elif isinstance(name, x509.DNSName):
            with suppress(CertificateError):  # An invalid entry, such as *.local, matches nothing.
                yield DNSPattern.from_bytes(name.value.encode())


def _common_names(certificate: x509.Certificate) -> Iterator[x509.GeneralName]:
    for attribute in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME):
        name = str(attribute.value)
        try:
            yield x509.IPAddress(ip_address(name))
        except ValueError:
            if name.isascii():
                yield x509.DNSName(name)


def _describe_distrust(code: int) -> str:
    codes = SSL.X509VerificationCodes
    if code in (codes.ERR_CERT_HAS_EXPIRED, codes.ERR_CERT_NOT_YET_VALID):
        return "has expired or is not valid yet; renew it, or check the clock"
    return (
        f"cannot be verified (OpenSSL's error {code}); add its authority to the trusted CA certificates, with the "
        "connection's setting `ca`, or in its address with `trustRoots=` after tls: or `caCertsDir=` after ssl:"
    )


def _load_authorities(path: Path) -> list[ssl.Certificate]:
    if not path.is_dir():
        return _load_bundle(path)

    certificates = []
    for file in path.iterdir():
        if file.suffix.lower() == ".pem":
            with suppress(OSError, ValueError):  # The directory may also hold keys, and other users' files.
                certificates += _load_bundle(file)
    return certificates


def _load_bundle(path: Path) -> list[ssl.Certificate]:
    blocks = [block + END_OF_CERTIFICATE for block in path.read_bytes().split(END_OF_CERTIFICATE)]
    try:
        certificates = [ssl.Certificate.loadPEM(block) for block in blocks if b"BEGIN CERTIFICATE" in block]
    except crypto.Error:
        certificates = []
    if not certificates:
        raise ValueError(f"{path}: expected certificates in PEM")
    return certificates


def _load_own_certificate(parameters: TlsParameters) -> ssl.PrivateCertificate:
    pem = Path(parameters.certificate).read_bytes()
    if parameters.key:
        pem += b"\n" + Path(parameters.key).read_bytes()
    try:
        certificate: ssl.PrivateCertificate = ssl.PrivateCertificate.loadPEM(pem)
    except crypto.Error, VerifyError:
        raise ValueError(f"{parameters.certificate}: expected a certificate and its key in PEM") from None
    return certificate


def _load_intermediates(path: Path) -> list[crypto.X509]:
    """Return the certificates that follow the first in a file. A server that trusts only the root needs them."""
    if path.read_bytes().count(END_OF_CERTIFICATE) < 2:
        return []
    _, *intermediates = _load_bundle(path)
    return [certificate.original for certificate in intermediates]
