"""Wire formats: frames, messages, body codecs, transfer filters and handshakes. This package does no I/O.

message, kinds, senders     the message type, protocol constants, and sender identities
names, name_table           channel names, wildcard patterns and their lookup tables
binary, text                the binary and JSON encodings
speedups                    optional C implementations of the framing code
handshake, control          bodies of handshake and control frames
bodies, filters, events     body codecs; compression and checksums; the application's view of a message
contracts                   interfaces of protocol adapters (dialects), encoders and filters
upgrade, websocket          the WebSocket handshake and framing
deflate                     compressing a WebSocket message once for all its receivers
secure, secure_records      the secure channel's handshake and records
udp_*, quic_*, kcp          the UDP, QUIC and KCP transports
grpc_*, protobuf*           gRPC framing and Protocol Buffers
internode, audience         routing data exchanged between nodes
trace_context               W3C Trace Context
files, rooms, signaling     messages for file transfer, game rooms and peer-to-peer calls
key_groups                  the names of key groups and of their procedures
tunnels                     stream multiplexing for tunnels
"""
