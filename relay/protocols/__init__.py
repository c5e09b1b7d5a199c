"""Listeners and transports: the Twisted protocols and factories that connect sockets to the core.

A listener is one configured address on which a node accepts clients. The core (``relay.core``) manages the clients'
sessions and routes their messages. A connection reaches the core through these layers:

    listener ─▶ (PROXY header, TLS, secure channel) ─▶ detection ─┬─▶ stream ────▶ the core
                                                                  ├─▶ websocket ─▶ the core
                                                                  └─▶ http ──────▶ the site

Modules:
    listener, listener_context, systemd: A listener's service, its shared state, and socket activation.
    proxy_protocol, tls, tls_sni, secure: Optional layers between the socket and the client's protocol.
    tls_turns: Makes the steps of TLS handshakes wait while the reactor is busy.
    detection, sniff, rejection: Protocol detection from the first bytes, and replies to rejected clients.
    disabled_protocols: Reports clients that ask for a protocol that the listener does not enable.
    stream, mqtt_stream, websocket, http, grpc, grpc_disabled, tunnel: Protocols that run over a byte stream.
    socket_options: The buffer sizes and keep-alive of a listener's connections.
    peer, send_buffer, dialect_output: The object through which the core writes to a connection.
    in_process: An in-memory pipe for clients that run inside the node.
    datagram: The sockets, timers and base classes for transports over UDP.
    udp, kcp, quic, stun: The transports over UDP.
"""
