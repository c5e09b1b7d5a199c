"""The gRPC front end of the admin operations.

``schema`` derives the Protocol Buffers definition (``docs/relay.proto``), with one method per operation and one message
per struct. ``convert`` translates between messages and structs, ``service`` routes calls to the dispatcher, and
``error_details`` encodes errors. ``health`` and ``reflection`` are the standard services that load balancers and tools
expect. The transport is ``relay.http2``.
"""
