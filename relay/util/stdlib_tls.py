"""TLS for outgoing connections that Twisted does not make: those of asyncio, of threads and of other libraries.

This module must not import Twisted, because the asyncio client and ``relay.backend`` use it.
"""

import os
import ssl

from relay.util.system_trust import find_system_authorities


def create_tls_context(ca: str = "", certificate: str = "", key: str = "") -> ssl.SSLContext:
    """Create a context that verifies the server's certificate and name. Raises ``OSError`` if a file is unusable.

    Args:
        ca: A PEM file with any number of CA certificates. Empty: the system's.
        key: The PEM file with the key of ``certificate``. Empty: the key is in that file.
    """
    context = ssl.create_default_context(cafile=ca or None)
    if not ca:
        bundle = find_system_authorities().file
        if bundle and bundle != os.environ.get("SSL_CERT_FILE"):  # Python has loaded that one already.
            context.load_verify_locations(bundle)
    if certificate:
        context.load_cert_chain(certificate, key or None)
    return context
