"""A server that records what a client sends when it connects, for tests of how relay dials."""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
from pathlib import Path

IDLE_S = 1.0
"""How long a silent connection stays open. Closing it makes the client move on, and try again."""


class RecordingServer:
    """Accepts connections on a loopback address. Of a protocol, it speaks only what precedes the client's login.

    Args:
        tls: The context for the handshake, if there is one.
        before_tls: A function that is called with each new socket.
        after_tls: A function that is called with the socket after the handshake.

    Attributes:
        connections: The number of connections so far.
        refusals: The number of connections that ended during or right after the handshake, without any data.
        received: What the clients have sent after the handshake and ``after_tls``.
    """

    def __init__(self, host="127.0.0.1", tls=None, before_tls=None, after_tls=None):
        self._listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        self.port = self._listener.getsockname()[1]
        self._tls = tls
        self._before_tls = before_tls
        self._after_tls = after_tls
        self.connections = 0
        self.refusals = 0
        self.received = b""
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with contextlib.suppress(OSError):  # ``close`` ends the loop.
            while True:
                connection, _ = self._listener.accept()
                self.connections += 1
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection):
        is_refused = True
        try:
            connection.settimeout(60)
            if self._before_tls is not None:
                self._before_tls(connection)
            if self._tls is not None:
                connection = self._tls.wrap_socket(connection, server_side=True)
            if self._after_tls is not None:
                self._after_tls(connection)
            while data := connection.recv(65_536):
                is_refused = False
                connection.settimeout(IDLE_S)
                with self._lock:
                    self.received += data
        except OSError:
            pass  # The attributes show how far the client got.
        finally:
            connection.close()
        if is_refused:
            with self._lock:
                self.refusals += 1


def server_context(directory, certificate_and_key, client_authority=None):
    """Return a server's TLS context for a pair that ``Authority.issue`` has returned.

    With ``client_authority``, it demands a certificate of each client, and trusts only that authority.
    """
    file = directory / "server.pem"
    file.write_bytes(b"".join(certificate_and_key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    if client_authority is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=client_authority.certificate.decode())
    return context


@contextlib.contextmanager
def dropping_packets(host, port):
    """Make the kernel drop the packets that would open a connection to a loopback address, as a vanished host does.

    Linux does so while a listener's queue is full.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, port), family=family, backlog=0), socket.create_connection((host, port)):
        yield


def unanswered_ports(host):
    """Return the port of each attempt to connect to an IPv4 address that is still waiting for an answer."""
    syn_sent = "02"
    prefix = socket.inet_aton(host)[::-1].hex().upper() + ":"
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    waiting = [remote for _, _, remote, state, *_ in sockets if state == syn_sent and remote.startswith(prefix)]
    return [int(remote.removeprefix(prefix), 16) for remote in waiting]
