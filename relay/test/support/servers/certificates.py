"""Provides a self-signed certificate as a Twisted object, for tests that need no files."""

import tempfile
from pathlib import Path

from twisted.internet.ssl import PrivateCertificate

from relay.bench.certificates import make_certificate


def private_certificate() -> PrivateCertificate:
    """Return a new certificate for 127.0.0.1, with its key."""
    with tempfile.TemporaryDirectory() as directory:
        pem = "".join(Path(file).read_text() for file in make_certificate(directory))
    certificate: PrivateCertificate = PrivateCertificate.loadPEM(pem)
    return certificate
