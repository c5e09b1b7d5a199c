"""Replaces the system's CA certificates for a child process."""

from relay.test.support.requirements import require

_MOUNT_AND_RUN = """
unset SSL_CERT_FILE SSL_CERT_DIR REQUESTS_CA_BUNDLE CURL_CA_BUNDLE
mount --bind "$1" "$2" && shift 2 && exec "$@"
"""


def trusting_only(bundle, command):
    """Return a command line that runs ``command`` with ``bundle`` as the system's file, and no variable to name it."""
    system_bundle = require("ca-certificates", "mount", "unshare")
    return [require("unshare"), "--mount", "sh", "-c", _MOUNT_AND_RUN, "sh", str(bundle), system_bundle, *command]
