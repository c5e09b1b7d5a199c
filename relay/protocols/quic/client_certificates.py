"""Verifies client certificates for QUIC.

aioquic requests the certificate and checks that the client holds the matching private key. This module verifies the
certificate chain before any of the client's data is delivered. Rejected clients get the same TLS alerts as over TCP.
"""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import crypto

if TYPE_CHECKING:
    from relay.wire.quic_connection import BoundedConnection

BAD_CERTIFICATE: Final = 0x100 + 42
CERTIFICATE_REQUIRED: Final = 0x100 + 116
"""The QUIC error code for a missing client certificate.

The code for a TLS error is 0x100 plus the number of the TLS alert (RFC 9001 section 4.8, RFC 8446 section 6.2).
"""
CRYPTO_FRAME: Final = 6
CLIENT_PURPOSES: Final = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)


class CertificateRejected(Exception):
    """The client's certificate is missing or invalid. ``code`` is the QUIC error code."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def client_certificate(connection: BoundedConnection) -> crypto.X509 | None:
    """Return the client's verified certificate, or None if it sent none and none is required.

    Raises:
        CertificateRejected: If the certificate is invalid, or is required and missing.
    """
    configuration = connection.configuration
    if not configuration.verify_mode:
        return None

    leaf, chain = connection.shown
    if leaf is None:
        if configuration.verify_mode == ssl.CERT_REQUIRED:
            raise CertificateRejected(CERTIFICATE_REQUIRED, "a client certificate is required")
        return None

    store = crypto.X509Store()
    for authority in x509.load_pem_x509_certificates(configuration.cadata or b""):
        store.add_cert(crypto.X509.from_cryptography(authority))
    certificate = crypto.X509.from_cryptography(leaf)
    intermediates = [crypto.X509.from_cryptography(issuer) for issuer in chain]
    try:
        crypto.X509StoreContext(store, certificate, intermediates).verify_certificate()
    except crypto.X509StoreContextError as error:
        raise CertificateRejected(BAD_CERTIFICATE, str(error)) from None

    try:
        usage = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return certificate
    except ValueError as error:
        raise CertificateRejected(BAD_CERTIFICATE, str(error)) from None
    if not any(purpose in CLIENT_PURPOSES for purpose in usage):
        raise CertificateRejected(BAD_CERTIFICATE, "the certificate is not for clients")
    return certificate
