"""The HTTP/1.1 server behind all of relay's HTTP endpoints, from ``/healthz`` to tunnels.

A handler is an ``async (request) -> response`` function that knows nothing about the transport.

    message           ``Response``, ``HttpError`` and the records that describe a request and its client
    request           ``Request``, which a handler receives
    site              routing by path and method, with per-route limits
    connection        the connection protocol and its factory
    exchange          the life cycle of one request and its response
    head              parsing and validation of the request line and headers
    query             query parameters, and their likely misspellings
    framing, body     delimiting and buffering request bodies
    content           reading a whole body, as bytes or JSON
    response_writer   writing responses with backpressure
    sse               server-sent events
    static_memory     serving files from memory
    _content_coding   negotiating compression
    static_directory  serving files from a directory
    client_address    finding the client's address behind proxies
    _cached_headers   the headers on which a connection's cached caller and route depend
    origin            Origin checks for WebSockets
    resource          the same routes as a ``twisted.web`` resource
"""
