"""The server side of MQTT 3.1.1 and 5 (https://mqtt.org).

protocol       the state machine of one connection
connect        CONNECT and CONNACK
plain_packets  the plain PUBLISH and PUBACK, which are read in place
inbound        publications from the client, and their acknowledgements
publish_keys   idempotency keys, so that a resent QoS 2 message is stored once
outbound       publications to the client, and its acknowledgements
requests       SUBSCRIBE, UNSUBSCRIBE and token refresh
subscriptions  matching topics against a client's subscriptions
delivery_options
               a subscription's options, and how several are combined
calls          MQTT 5 request/response as procedure calls, in both directions
session_state  the state that survives a reconnect
payload        conversion between publications and relay messages
topics         conversion between topics and relay names
packets        packet types and their decoder
framing        splitting the stream into packets
codec          integers, strings and properties
codes          reason codes
scram          SCRAM-SHA-256 authentication
peek           inspecting CONNECT before the connection is served
"""
