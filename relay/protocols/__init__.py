"""Listeners and transports: the Twisted protocols and factories that connect sockets to the core.

    listener ─▶ (PROXY header, TLS, secure channel) ─▶ detection ─┬─▶ stream ────▶ the core
                                                                  ├─▶ websocket ─▶ the core
                                                                  └─▶ http ──────▶ the site

Modules:
    listener, listener_context, systemd: A listener's service, its shared state, and socket activation.
    proxy_protocol, tls, tls_sni, secure: Optional layers below the application protocol.
    detection, sniff, rejection: Protocol detection from the first bytes, and replies to rejected clients.
    stream, mqtt_stream, websocket, http, grpc, grpc_disabled, tunnel: The protocols over streams.
    peer, send_buffer, dialect_output: A connection as the core sees it, and its output.
    datagram: The sockets, timers and base classes for transports over UDP.
    udp, kcp, quic, stun, cable_udp: The transports over UDP.
"""
