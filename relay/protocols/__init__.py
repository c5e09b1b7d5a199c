"""Listeners and transports: the Twisted protocols and factories that connect sockets to the core.

A listener is one configured address on which a node accepts clients. The core (``relay.core``) manages the clients'
sessions and routes their messages. A connection reaches the core through these layers:

    listener ─▶ (PROXY header, TLS, secure channel) ─▶ detection ─┬─▶ stream ────▶ the core
                                                                  ├─▶ websocket ─▶ the core
                                                                  └─▶ http ──────▶ the site

These classes serve each transport. An application that embeds relay opens a port of its own with the last one.

==============  =================================  ======================================  =======================
Transport       Factory or port                    Protocol                                Class for embedding
==============  =================================  ======================================  =======================
TCP, TLS, Unix  detection.ProtocolDetectorFactory  stream.StreamProtocol                   factories.StreamFactory
WebSocket       detection.ProtocolDetectorFactory  websocket.WebSocket                     factories.StreamFactory
HTTP            detection.ProtocolDetectorFactory  relay.http.connection.HttpConnection    factories.StreamFactory
gRPC            detection.ProtocolDetectorFactory  relay.http2.connection.Http2Connection  factories.StreamFactory
UDP             udp.port.UdpPort                   stream.StreamProtocol                   factories.UdpProtocol
KCP             kcp.port.KcpPort                   stream.StreamProtocol                   factories.KcpProtocol
QUIC            quic.port.QuicPort                 stream.StreamProtocol                   factories.QuicProtocol
STUN over TCP   detection.ProtocolDetectorFactory  stun.stream.StunStream                  none
STUN over UDP   stun.port.StunPort                 none                                    none
==============  =================================  ======================================  =======================

A stream connection starts with a ``detection.ProtocolDetector``, which hands it to the Protocol above. Clients of other
protocols than relay's get a subclass, such as ``stream.DialectStreamProtocol``. A WebSocket with compression or an
unusual handshake gets ``websocket_autobahn.AutobahnProtocol`` in front of its ``WebSocket``.

Modules:
    factories: The classes for embedding.
    listener, listener_context, systemd: A listener's service, its shared state, and socket activation.
    unix_packet: Listens on a Unix socket of the type SOCK_SEQPACKET.
    open_connections: Tracks an embedded node's connections, so that it can close them.
    proxy_protocol, tls, tls_sni, secure: Optional layers between the socket and the client's protocol.
    tls_records, record_layer: A listener's TLS protocol, and its direct calls of OpenSSL.
    tls_turns: Makes the steps of TLS handshakes wait while the reactor is busy.
    detection, sniff, rejection: Protocol detection from the first bytes, and replies to rejected clients.
    disabled_protocols: Reports clients that ask for a protocol that the listener does not enable.
    stream, websocket, http, grpc, grpc_disabled, tunnel: Protocols that run over a byte stream.
    websocket_admission: Checks the path, origin and address of an upgrade request.
    websocket_autobahn: Uses Autobahn for the WebSockets that ``websocket`` does not handle itself.
    tunnel_websocket: Accepts a tunnel client's connection inside a WebSocket.
    connection_turn: Ends a connection's turn once its input has caused enough work.
    input_backlog: Holds the input that waits for a later turn.
    hang_up: Detects a closed connection whose data has not been read yet.
    socket_options: The buffer sizes and keep-alive of a listener's connections.
    peer, send_buffer, dialect_output: The object through which the core writes to a connection.
    encoding_guard: Keeps a failure in one protocol's encoder from affecting the receivers of others.
    in_process: An in-memory pipe for clients that run inside the node.
    datagram: The sockets, timers and base classes for transports over UDP.
    udp, kcp, quic, stun: The transports over UDP.
"""
