"""Wire formats: frames, messages, body codecs, transfer filters and handshakes. This package does no I/O.

message, kinds, senders     the message type, protocol constants, and sender identities
_publish_fields             the fields of a publication that are never sent
_subscribe_fields           the same for a subscription
_call_fields                the same for a call
names, name_table           channel names, wildcard patterns and their lookup tables
_pattern_list               finds the first of a fixed list of patterns that matches
binary, text                the binary and JSON encodings
speedups                    optional C implementations of the framing code
handshake, control          bodies of handshake and control frames
bodies, filters, events     body codecs; compression and checksums; the application's view of a message
map_keys                    limits map keys whose hashes a sender can choose
lenient_json                repairs the invalid JSON that common serializers write
size_limits                 the names of the limits on a message's size, for errors
_handler_errors             prepares a handler's error for its caller
_masked_repr                keeps credentials out of the ``repr`` of structs
_http_hooks                 the requests and responses of HTTP hooks
contracts                   interfaces of protocol adapters (dialects), encoders and filters
upgrade, websocket          the WebSocket handshake and framing
server_urls, http_connect   URLs with credentials, and the handshake with a forward proxy
deflate                     compressing a WebSocket message once for all its receivers
secure, secure_records      the secure channel's handshake and records
udp_packets, udp_link       the datagrams of the UDP transport, and its reliability layer
udp_sent                    the frames that this layer has sent and that are not acknowledged yet
quic_link, quic_connection  relay's protocol on a QUIC connection, and the tuning of aioquic
kcp                         the KCP transport
grpc_lengths                gRPC's framing of messages
grpc_frames, grpc_shapes    relay's frames as Protocol Buffers messages, and their schema
protobuf, protobuf_fields   Protocol Buffers schemas in Python, and a minimal codec for small messages
protobuf_bodies             generated Protocol Buffers classes as message bodies
pydantic_bodies             pydantic's types as message bodies
msgspec_forms               the bytes and decimals that pydantic would read differently
pydantic_refusals           pydantic's errors, without the values that they quote
pydantic_large_bodies       keeps the refusal of a large body cheap
pydantic_versions           warns about the versions of pydantic that relay is not tested with
declared_losses             predicts what a stored value loses, without reading it back
decoding_hooks              whether decoding a class would run the application's code
stored_values               warns about a value that does not come back as it was stored
value_differences           compares a value with its decoded copy
type_hints                  finds the classes and constraints in a type annotation
results                     applies a handler's return annotation to its results
internode, audience         routing data exchanged between nodes
trace_context               W3C Trace Context
files, rooms, signaling     messages for file transfer, game rooms and peer-to-peer calls
states                      copies and compares the states of game rooms
job_tracking                the handles and statuses of tracked jobs
key_groups                  the names of key groups and of their procedures
tunnels                     stream multiplexing for tunnels
"""
