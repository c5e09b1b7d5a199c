"""A Twisted reactor built on uvloop's native transports.

uv                    the reactor and ``install``
iteration             callbacks that run at the end of a reactor iteration (a "turn")
read_queue            input that waits for its turn while the reactor is busy
completions           callbacks from the threads of relay's stores
stream, tcp, unix     stream transports
writer                write coalescing
port, connector       listening ports and outgoing connections
datagram              UDP ports
tls, signals, handle  ``startTLS``, SIGCHLD handling and socket helpers
"""
