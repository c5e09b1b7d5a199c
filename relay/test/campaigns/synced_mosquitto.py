"""A Mosquitto broker whose acknowledgements survive ``kill -9``, so that any lost message is the fault of a client.

Mosquitto acknowledges a publication before it saves it. At best it saves at the end of an iteration of its event loop,
and only if a queued or retained message has changed. A proxy therefore holds back everything that the broker sends,
changes a retained message on another connection, and waits for pings to prove that this iteration is over. If the
broker dies first, the held data is dropped.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Final

from relay.test.support.servers.broker_process import MosquittoProcess

SAVE_EVERY_CHANGE: Final = "autosave_on_changes true\nautosave_interval 1"
PINGREQ: Final = b"\xc0\x00"
PUBLISH_RETAINED: Final = b"\x31\x07\x00\x04save1"


class SyncedMosquitto(MosquittoProcess):
    """Clients that connect to ``port`` go through the proxy."""

    def __init__(self) -> None:
        super().__init__(SAVE_EVERY_CHANGE)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        super().close()
        _shut_down(self._listener)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the listener was closed
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        address = "127.0.0.1", self.broker_port
        with (
            client,
            contextlib.suppress(OSError),  # the broker is down, so the client is disconnected
            socket.create_connection(address) as broker,
            socket.create_connection(address) as probe,
        ):
            _exchange(probe, self.greeting, 4)
            requests = threading.Thread(target=_copy, args=(client, broker, lambda: None), daemon=True)
            requests.start()
            _copy(broker, client, lambda: _save(probe))
            requests.join()


def _save(probe: socket.socket) -> None:
    for request in (PUBLISH_RETAINED + PINGREQ, PINGREQ, PINGREQ):
        _exchange(probe, request, 2)


def _exchange(connection: socket.socket, request: bytes, response_bytes: int) -> None:
    connection.sendall(request)
    if len(connection.recv(response_bytes, socket.MSG_WAITALL)) < response_bytes:
        raise ConnectionResetError("the broker has gone")


def _copy(source: socket.socket, target: socket.socket, wait: Callable[[], object]) -> None:
    """Forward data until either side closes, calling ``wait`` before each piece."""
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with contextlib.suppress(OSError):
        while data := source.recv(65_536):
            wait()
            target.sendall(data)
    _shut_down(source)
    _shut_down(target)


def _shut_down(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # it is already disconnected
        connection.shutdown(socket.SHUT_RDWR)
