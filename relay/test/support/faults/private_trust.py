"""Replaces the system's CA certificates for a child process."""

import os
import ssl

from relay.test.support.requirements import require

_MOUNT_AND_RUN = """
unset SSL_CERT_FILE SSL_CERT_DIR REQUESTS_CA_BUNDLE CURL_CA_BUNDLE
mount --bind "$1" "$2" && mount --bind "$1" "$3" && shift 3 && exec "$@"
"""


def trusting_only(bundle, command):
    """Return a command line that runs ``command`` with ``bundle`` as the system's file, and no variable to name it."""
    system_bundle = require("ca-certificates", "mount", "unshare")
    # A Python that brings its own OpenSSL, such as conda-forge's, has its own file too.
    python_bundle = ssl.get_default_verify_paths().openssl_cafile
    files = [str(bundle), system_bundle, python_bundle if os.path.exists(python_bundle) else system_bundle]
    return [require("unshare"), "--mount", "sh", "-c", _MOUNT_AND_RUN, "sh", *files, *command]
