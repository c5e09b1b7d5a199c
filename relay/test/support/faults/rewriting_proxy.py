"""A TCP proxy that lets a real server pass for another kind, by changing what it says about itself."""

import re
import socket
import threading
from contextlib import suppress

READ_BYTES = 1 << 20


class RewritingProxy:
    """Forwards connections from ``port`` to ``target_port``, and replaces ``pattern`` in the server's data.

    A match must arrive in one piece, as it does near the start of a reply.
    """

    def __init__(self, target_port, pattern, replacement):
        self._target_port = target_port
        self._pattern = pattern
        self._replacement = replacement
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        """Stop accepting connections. The open ones end with the server or the client."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):  # The proxy or the server has been closed.
            while True:
                client, _ = self._listener.accept()
                server = socket.create_connection(("127.0.0.1", self._target_port))
                threading.Thread(target=self._forward, args=(client, server), daemon=True).start()

    def _forward(self, client, server):
        with client, server:
            requests = threading.Thread(target=_copy, args=(client, server, bytes), daemon=True)
            requests.start()
            _copy(server, client, lambda data: re.sub(self._pattern, self._replacement, data))
            requests.join()


def _copy(source, target, rewrite):
    with suppress(OSError):  # Either side may reset its connection.
        while data := source.recv(READ_BYTES):
            target.sendall(rewrite(data))
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
