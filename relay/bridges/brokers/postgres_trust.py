"""Points libpq to the system's CA certificates.

The OpenSSL that comes with ``psycopg[binary]`` looks for them in the directory in which it was built, and finds none.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Final

from relay.util.system_trust import find_system_authorities

SYSTEM: Final = "system"
"""The value of ``sslrootcert`` that stands for the system's CA certificates."""


def trust_parameters(parameters: Mapping[str, str], environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the connection parameters to add to ``parameters`` if they call for the system's CA certificates.

    They do with ``sslrootcert=system``, and with ``sslmode=verify-full`` if libpq has no other certificates.
    """
    root = parameters.get("sslrootcert", environment.get("PGSSLROOTCERT", ""))
    mode = parameters.get("sslmode", environment.get("PGSSLMODE", ""))
    if root == SYSTEM:
        # Anybody can get a certificate from these authorities, so the name must be verified. libpq refuses a weaker
        # mode, but only if it sees "system".
        is_wanted = mode in ("", "verify-full")
    else:
        has_service_file = "service" in parameters or "PGSERVICE" in environment
        has_certificates = bool(root) or has_service_file or os.path.exists(_default_root_file(environment))
        is_wanted = mode == "verify-full" and not has_certificates

    if not is_wanted:
        return {}
    return {"sslmode": "verify-full", "sslrootcert": _system_bundle(environment)}


def _default_root_file(environment: Mapping[str, str]) -> str:
    if sys.platform == "win32":
        return os.path.join(environment.get("APPDATA", ""), "postgresql", "root.crt")
    return os.path.join(environment.get("HOME") or os.path.expanduser("~"), ".postgresql", "root.crt")


def _system_bundle(environment: Mapping[str, str]) -> str:
    if "SSL_CERT_FILE" in environment or "SSL_CERT_DIR" in environment:
        return SYSTEM  # Every OpenSSL follows these.
    return find_system_authorities(environment, has_defaults=False).file or SYSTEM
