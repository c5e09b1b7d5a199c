"""Helpers for the tests of the deployment files, which use a node as an operator would."""

import http.client
import ssl
import sys
from contextlib import closing
from pathlib import Path

from relay.test.support.servers import forking
from relay.test.support.servers.node_process import inherited

HELM = "kubernetes-helm=4.2.0"
COMPOSE = "docker-compose=5.5.1"
RELAY = str(Path(sys.executable).with_name("relay"))


def run_relay(*arguments):
    """Run the ``relay`` command, and return the completed process."""
    return forking.run([RELAY, *arguments], env=inherited(), timeout=120)


def status_of(port, path, headers=None, body=None, ca=""):
    """Send a GET, or a POST if there is a body, to a loopback port and return the status. ``ca`` enables TLS."""
    if ca:
        context = ssl.create_default_context(cafile=ca)
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context)
    else:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    with closing(connection):
        connection.request("GET" if body is None else "POST", path, body, headers or {})
        return connection.getresponse().status
