"""Verifies client certificates for QUIC.

aioquic requests the certificate and checks that the client holds the matching private key. Its own verifier applies the
stricter rules of the web, so this one uses OpenSSL, which accepts the same certificates as a listener on TCP.
"""

from __future__ import annotations

from typing import Final

from aioquic.tls import AlertBadCertificate
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import crypto

CLIENT_PURPOSES: Final = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)


def verify_client(
    authorities: list[x509.Certificate], certificates: list[x509.Certificate], server_name: str | None
) -> None:
    """Raise ``AlertBadCertificate`` unless a client's ``certificates``, leaf first, lead to one of ``authorities``."""
    store = crypto.X509Store()
    for authority in authorities:
        store.add_cert(crypto.X509.from_cryptography(authority))
    leaf, *intermediates = map(crypto.X509.from_cryptography, certificates)
    try:
        crypto.X509StoreContext(store, leaf, intermediates).verify_certificate()
    except crypto.X509StoreContextError as error:
        raise AlertBadCertificate(str(error)) from None

    try:
        usage = certificates[0].extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return
    except ValueError as error:
        raise AlertBadCertificate(str(error)) from None
    if not any(purpose in CLIENT_PURPOSES for purpose in usage):
        raise AlertBadCertificate("the certificate is not for clients")
