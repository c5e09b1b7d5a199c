"""Finds the system's certificate authorities, for every library that makes TLS connections.

Python, pyOpenSSL and libpq may each bring an OpenSSL of their own, which looks for authorities where it was built to.
On Linux, the first two find the distribution's. On Windows and macOS, any of them may find none, so relay adds those of
certifi, and of Windows' certificate store. The truststore package would not do, because it serves only ``ssl``.
"""

from __future__ import annotations

import os
import ssl
import sys
from collections.abc import Mapping
from typing import Final, NamedTuple

DISTRIBUTION_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine and Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora and Red Hat
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",  # macOS and the BSDs
)
NEEDS_CERTIFI: Final = sys.platform in ("win32", "darwin")
"""Whether the system keeps its authorities where OpenSSL cannot read them. Only then is certifi a dependency."""


class Authorities(NamedTuple):
    """The CA certificates that a library must load in addition to its defaults.

    Attributes:
        file: The path of a PEM file, or "".
        certificates: Those that Python's ``ssl`` loads by itself, in DER. They include Windows' store.
    """

    file: str = ""
    certificates: tuple[bytes, ...] = ()


def find_system_authorities(environment: Mapping[str, str] = os.environ, *, has_defaults: bool = True) -> Authorities:
    """Return what a library must load in order to trust the system's authorities.

    ``SSL_CERT_FILE`` and ``SSL_CERT_DIR`` restrict the trust, so nothing is added to what they name.

    Args:
        has_defaults: Whether the library finds a Linux distribution's authorities by itself. If it does not, it gets
            the system's CA file, and certifi's only if there is no such file.
    """
    if "SSL_CERT_FILE" in environment or "SSL_CERT_DIR" in environment:
        return Authorities(environment.get("SSL_CERT_FILE", ""))

    if not has_defaults:
        for bundle in (ssl.get_default_verify_paths().openssl_cafile, *DISTRIBUTION_BUNDLES):
            if os.path.isfile(bundle):
                return Authorities(bundle)

    if not NEEDS_CERTIFI:
        return Authorities()

    import certifi

    known_to_python = ssl.create_default_context().get_ca_certs(binary_form=True)
    return Authorities(certifi.where(), tuple(known_to_python))
