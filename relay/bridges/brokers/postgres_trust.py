"""Makes libpq verify the server, and points it to the system's CA certificates.

By default, and with ``sslmode=require``, libpq would send the password to any server. The OpenSSL that comes with
``psycopg[binary]`` looks for CA certificates in the directory in which it was built, and finds none.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Final

from relay.util.addresses import is_loopback
from relay.util.system_trust import find_system_authorities

SYSTEM: Final = "system"
"""The value of ``sslrootcert`` that stands for the system's CA certificates."""


def trust_parameters(parameters: Mapping[str, str], environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the connection parameters that override ``parameters``, so that libpq verifies the server.

    The server's certificate and name are verified unless ``sslmode`` names a mode that expressly does with less, or
    there is no ``sslmode`` and the server is on this machine.
    """

    def setting(name: str) -> str:
        return parameters.get(name, environment.get(f"PG{name.upper()}", ""))

    mode = setting("sslmode")
    root = setting("sslrootcert")
    has_service_file = bool(setting("service"))  # It can name any host, and CA certificates.
    hosts = f"{setting('host')},{setting('hostaddr')}".split(",")
    is_local = not has_service_file and all(map(_is_local, hosts))
    if mode not in ("", "require", "verify-full") or (is_local and not mode and root != SYSTEM):
        # Anybody can get a certificate from the system's authorities, so libpq refuses "system" with a weaker mode.
        return {}

    has_certificates = bool(root) or has_service_file or os.path.exists(_default_root_file(environment))
    if has_certificates and root != SYSTEM:
        return {"sslmode": "verify-full"}
    return {"sslmode": "verify-full", "sslrootcert": _system_bundle(environment)}


def _is_local(host: str) -> bool:
    """Return whether ``host`` is a loopback address or the directory of a Unix socket. Empty is libpq's default one."""
    return host == "localhost" or host.startswith(("/", "@")) or is_loopback(host)


def _default_root_file(environment: Mapping[str, str]) -> str:
    if sys.platform == "win32":
        return os.path.join(environment.get("APPDATA", ""), "postgresql", "root.crt")
    return os.path.join(environment.get("HOME") or os.path.expanduser("~"), ".postgresql", "root.crt")


def _system_bundle(environment: Mapping[str, str]) -> str:
    if "SSL_CERT_FILE" in environment or "SSL_CERT_DIR" in environment:
        return SYSTEM  # Every OpenSSL follows these.
    return find_system_authorities(environment, has_defaults=False).file or SYSTEM
