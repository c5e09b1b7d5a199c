"""Loads the PEM files of outgoing TLS connections.

The functions raise ``OSError`` if a file cannot be read, and ``ValueError`` or one of pyOpenSSL's errors if its
contents are unusable.
"""

from pathlib import Path
from typing import Any, Final

from twisted.internet import ssl

END_OF_CERTIFICATE: Final = b"-----END CERTIFICATE-----"


def load_trust_root(path: str) -> Any:
    """Return a trust root with the certificates in a file, or None, meaning the system's, if ``path`` is empty."""
    if not path:
        return None

    blocks = [block + END_OF_CERTIFICATE for block in Path(path).read_bytes().split(END_OF_CERTIFICATE)]
    certificates = [ssl.Certificate.loadPEM(block) for block in blocks if b"BEGIN CERTIFICATE" in block]
    if not certificates:
        raise ValueError(f"{path}: expected certificates in PEM")
    return ssl.trustRootFromCertificates(certificates)


def client_tls_options(host: str, ca: str = "", certificate: str = "", key: str = "") -> Any:
    """Create TLS options that verify ``host``. If ``key`` is empty, the key is read from the certificate's file."""
    trust_root = load_trust_root(ca)
    client_certificate = None
    if certificate:
        pem = Path(certificate).read_bytes()
        if key:
            pem += b"\n" + Path(key).read_bytes()
        client_certificate = ssl.PrivateCertificate.loadPEM(pem)
    return ssl.optionsForClientTLS(host, trust_root, client_certificate)
