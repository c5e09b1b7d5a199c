"""A minimal gRPC publisher for ``relay.bench.api``, built on h2. Its own CPU time is not measured."""

from __future__ import annotations

import socket
from typing import Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded, TrailersReceived

from relay.admin.grpc import schema
from relay.errors import RelayError
from relay.wire.grpc_lengths import add_length_prefix
from relay.wire.protobuf import GeneratedClasses

RECEIVED: Final = 65_536
HEAD: Final = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/relay.v1.Relay/Publish"),
    (":authority", "127.0.0.1"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
    ("user-agent", "relay bench"),
]


class Link:
    """A gRPC connection that makes one call at a time."""

    def __init__(self, sock: socket.socket, body: bytes) -> None:
        self._socket = sock
        message = GeneratedClasses(schema.build_proto_file())["Publish"](channel="bench.grpc", body=body.decode())
        self._request = add_length_prefix(message.SerializeToString())
        self._engine = H2Connection(H2Configuration(client_side=True))
        self._engine.initiate_connection()

    def send_request(self) -> None:
        """Send a Publish request."""
        engine = self._engine
        number = engine.get_next_available_stream_id()
        engine.send_headers(number, HEAD)
        engine.send_data(number, self._request, end_stream=True)
        self._socket.sendall(engine.data_to_send())

    def wait(self) -> None:
        """Block until the response arrives. Raises ``RelayError`` if the status is not OK."""
        while True:
            for event in self._engine.receive_data(self._socket.recv(RECEIVED)):
                if isinstance(event, DataReceived):
                    self._engine.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                elif isinstance(event, TrailersReceived) and (b"grpc-status", b"0") not in event.headers:
                    raise RelayError(f"unexpected response from the node: {event.headers}")
                elif isinstance(event, StreamEnded):
                    return
