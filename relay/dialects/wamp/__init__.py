"""A WAMP v2 router (https://wamp-proto.org), compatible with autobahn-js, autobahn-python and wampy.js.

protocol            the state machine of one connection
transports          WebSocket, batched WebSocket and RawSocket
handshake           HELLO, challenges, WELCOME and realms
broker              publish and subscribe
crossbar            a login as Crossbar.io describes it
dealer              registrations and calls
match_table         exact, prefix and wildcard matching
requests            requests that are pending in the core
session_procedures  testaments and event history
session_state       the state of a resumable session
messages            types of client messages
codes               message type codes
serializers         JSON, MessagePack and CBOR
autobahn_python     the valid messages that would disconnect that client
oversized           finds the call that an oversized result belongs to
cbor_values         CBOR's tagged values
cbor_keys           the limit on composite map keys in CBOR
originals           carries a payload unchanged to receivers with the same serializer
encoded_message     outgoing messages, encoded once for all clients
payload             conversion between args and kwargs and a message body
passthru            opaque, end-to-end payloads
uris                conversion between URIs and relay names
errors              conversion between error URIs and relay errors
features            the features announced in WELCOME
"""
