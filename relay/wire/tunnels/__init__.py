"""Many connections in one, without I/O: what both ends of a tunnel share. Formats: ``docs/tunnels.md``.

=============  ==================================================================================
``terms``      what a client asks for and what the node grants
``frames``     the bytes of a carrier: its greeting and its frames
``pipe``       bytes that outlive a connection: counted, kept until confirmed, sent again
``stream``     one connection inside: its two windows, half-close
``mux``        all streams of a carrier: whose turn it is, which frame is whose
``shortcut``   datagrams beside the carrier, so that none waits behind a lost one
``announce``   the PROXY protocol's header, for a service that wants to know who connects
=============  ==================================================================================
"""
