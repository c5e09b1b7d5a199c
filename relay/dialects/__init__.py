"""Client protocol adapters ("dialects"): state machines that translate bytes to messages and back, without I/O.

Shared modules:
    registry         the table of protocols, used by listeners, configuration, metrics and the core
    spec             the description of one protocol in that table
    base             base classes and interfaces for third-party protocols
    length_prefixed  base class for protocols whose frames start with their length
    http_streaming   base class for protocols carried by a streaming HTTP response
    inflight         the window of unacknowledged frames
    challenge_auth   challenge-response authentication
    payloads         detection of JSON, text and binary payloads
    shown_channels   lets a client name subscribed channels that its protocol cannot spell

``relay_v1`` and ``relay_grpc`` implement relay's native protocol. ``mqtt`` and ``wamp`` implement open standards. The
protocols of other products are in ``relay.compat``.
"""
