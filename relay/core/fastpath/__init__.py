"""The optional C fast path for the most common frames. Without it, Python handles every frame.

Python makes the routing decisions and caches them; the C code applies them to each frame.

    route_cache.py   the cached decisions, and the methods that the C code calls back
    extension.py     loads the compiled functions, if they are available
    check.py         a command that reports whether the compiled code is in use
    read_loop.c      the loop over the frames of one read
    calls.c          calls and replies
    publish.c        pushes and publications
    remote_routes.py the decisions about other nodes
    links.c          batches for other nodes
    arrivals.c       the loop over the records from another node
    remote_calls.c   calls and replies between nodes
    mqtt_read.c      MQTT's PUBLISH and PUBACK packets from clients
    mqtt_write.c     the same packets to clients
    batch.c          batches outgoing frames by receiver
    resume.c         buffers sent frames for session resumption, and handles the pongs that acknowledge them
    fanout.c         the delivery loop of ``Hub.deliver``
    module.c         module setup; finds the memory offsets of the ``__slots__`` attributes of the core's classes
    lane.h           lists those attributes, and the rules that all the C files follow
"""
