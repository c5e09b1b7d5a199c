"""Searches everything that leaves the nodes for the secrets that were issued or configured."""

import base64
import contextlib
import json
import re
import socket

from relay.test.support.access.clients import HOST
from relay.test.support.access.nodes import api_key
from relay.test.support.access.sites.nodes import READ_KEYS
from relay.test.support.access.sites.world import SECRET_MARKER
from relay.test.support.polling import TIMEOUT_S

READING_OPERATIONS = (
    "session.list",
    "user.list",
    "procedure.list",
    "application.errors",
    "application.openapi",
    "listener.list",
    "node.charts",
    "node.config",
    "node.log",
    "node.refusals",
)
_MARKED = re.compile(rf"{SECRET_MARKER}[\w'-]*")
_ENCODED = re.compile(r'"data": ?"([A-Za-z0-9+/]+={0,2})"')


def with_bodies_decoded(text):
    """Decode the bodies that traces show in base64."""
    return _ENCODED.sub(lambda match: base64.b64decode(match[1] + "==").decode("latin-1"), text)


class Secrets:
    """The secrets of an example. Those that the model makes up have a marker, and the others are added."""

    def __init__(self):
        self._descriptions = {}

    def add(self, secret, description):
        self._descriptions[secret] = description

    def find_in(self, text):
        """Return the secrets in ``text``, with a description of each."""
        found = dict.fromkeys(_MARKED.findall(text), "a password or key")
        return found | {secret: description for secret, description in self._descriptions.items() if secret in text}


class Outputs:
    """Reads the nodes' logs, and what a key with the role ``read`` can learn."""

    def __init__(self, nodes):
        self._nodes = nodes
        self._log_sizes = {node: len(node.log) for node in nodes}
        self._traces = {}

    def start_traces(self):
        for node in self._nodes:
            for key in READ_KEYS.values():
                trace = socket.create_connection((HOST, node.web), TIMEOUT_S)
                self._traces[trace] = b""
                trace.sendall(f"GET /api/v1/trace HTTP/1.0\r\nAuthorization: Bearer {key}\r\n\r\n".encode())
                status = trace.recv(len("HTTP/1.1 200"), socket.MSG_WAITALL)
                assert status.endswith(b" 200"), status
                trace.setblocking(False)

    def close(self):
        for trace in self._traces:
            trace.close()

    def read_traces(self):
        """Yield the lines that have arrived in each trace."""
        for trace, unread in self._traces.items():
            with contextlib.suppress(BlockingIOError):
                while data := trace.recv(1 << 20):
                    unread += data
            lines, _, self._traces[trace] = unread.rpartition(b"\n")
            yield "a trace", with_bodies_decoded(lines.decode())

    def read_logs(self):
        for node in self._nodes:
            log = node.log
            yield "the log", log[self._log_sizes[node] :]
            self._log_sizes[node] = len(log)

    def read_api(self, node):
        for key in (*READ_KEYS.values(), api_key("acme")):
            status, _ = self._nodes.request(node, key, "node.profile", {"seconds": 0.01})
            assert status == 403, f"only an admin of the whole node may profile it, but {key} got status {status}"
        for key in READ_KEYS.values():
            for operation in READING_OPERATIONS:
                _, response = self._nodes.request(node, key, operation, {})
                yield f"the response to {operation}", json.dumps(response)
                for session in response["sessions"][:3] if operation == "session.list" else ():
                    _, details = self._nodes.request(node, key, "session.show", {"session": session["session"]})
                    yield "the response to session.show", json.dumps(details)
