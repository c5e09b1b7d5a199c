"""Wire formats: frames, messages, body codecs, transfer filters and handshakes. This package does no I/O.

message, kinds, senders     the message type, protocol constants, and sender identities
_publish_fields             the fields of a publication that are never sent
_subscribe_fields           the same for a subscription
_call_fields                the same for a call
names, name_table           channel names, wildcard patterns and their lookup tables
_pattern_list               finds the first of a fixed list of patterns that matches
binary, text                the binary and JSON encodings
handshake, control          bodies of handshake and control frames
bodies, filters, events     body codecs; compression and checksums; the application's view of a message
map_keys                    limits map keys whose hashes a sender can choose
lenient_json                repairs the invalid JSON that common serializers write
size_limits                 the names of the limits on a message's size, for errors
json_depth                  the nesting depth of JSON text
pinned_errors               the errors that clients recognize by their text
error_cases                 the errors that a dialect tells apart from others with their code
loss_reasons                why a node drops a message that it has accepted
_handler_errors             prepares a handler's error for its caller
_masked_repr                keeps credentials out of the ``repr`` of structs
_http_hooks                 the requests and responses of HTTP hooks
_originals                  stores, forwards and removes a WAMP client's original payload
_server_filters             recognizes Centrifugo's filters for a subscriber, which relay refuses
_client_claim               recognizes a subscription token that is for another session
contracts                   interfaces of protocol adapters (dialects), encoders and filters
upgrade, websocket          the WebSocket handshake and framing
server_urls, http_connect   URLs with credentials, and the handshake with a forward proxy
hosts, cookies, spelling    IPv6 hosts in brackets; the Cookie header; suggestions for a misspelt name
deflate                     compressing a WebSocket message once for all its receivers
secure, secure_records      the secure channel's handshake and records
udp_packets, udp_link       the datagrams of the UDP transport, and its reliability layer
udp_sent                    the frames that this layer has sent and that are not acknowledged yet
latest_filter               dropping superseded frames on UDP and QUIC
quic_link, quic_connection  relay's protocol on a QUIC connection, and the tuning of aioquic
kcp                         the KCP transport
grpc_lengths                gRPC's framing of messages
grpc_frames, grpc_shapes    relay's frames as Protocol Buffers messages, and their schema
protobuf, protobuf_fields   Protocol Buffers schemas in Python, and a minimal codec for small messages
typed                       the application's own types, including pydantic's, as bodies and results
internode, audience         routing data exchanged between nodes
restricted_frames           the stored form of a last value for certain receivers
trace_context               W3C Trace Context
files, rooms, signaling     messages for file transfer, game rooms and peer-to-peer calls
job_tracking                the handles and statuses of tracked jobs
key_groups                  the names of key groups and of their procedures
tunnels                     stream multiplexing for tunnels
"""
