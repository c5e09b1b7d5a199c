"""The HTTP/2 server for gRPC. A connection multiplexes many calls, each of which acts as a Twisted transport.

    connection    the connection protocol and its limits
    call          one stream, with flow control, a deadline and trailers
    flow_control  scheduling of output within the client's windows
    methods       unary and streaming method handlers
    status        gRPC status codes and trailers
    h2_tuning     limits and optimizations for the h2 library

``relay.protocols.grpc`` attaches it to listeners, and ``relay.admin.grpc`` defines the methods.
"""
