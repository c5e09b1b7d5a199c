"""General-purpose helpers: timers, clocks, rate limits, log throttling and HTTP requests.

Time and scheduling:
    monotonic_clock, clock_watch       steady time, and jumps of the system clock
    timer_wheel                        many deadlines on one timer
    beat                               periodic timers that share their wake-ups
    iteration_end, scheduler           work at the end of a reactor iteration, or spread over several
    backoff, token_bucket              retry delays and rate limits
    coroutines, blocking               start a coroutine eagerly, or wait for one in blocking code
    threads, gil                       relay's own thread pools, and the GIL's switch interval
    decimal_context                    gives the application's threads their own decimal precision
    duration_histogram                 counts durations for the metrics
    reactor_interface                  the type of a complete reactor

Connections:
    dialer                             opens outgoing stream connections
    name_resolution, address_families  look up a host, and order its addresses
    client_tls, stdlib_tls             outgoing TLS, with and without Twisted
    system_trust                       the certificate authorities that the system trusts
    http_agent, http_fetch             HTTP requests
    egress_hosts, http_tunnel          which hosts go through the egress proxy, and how
    unix_packet_dialer, unix_records   Unix sockets of the type SOCK_SEQPACKET
    socket_watcher, ports              watch sockets on any asyncio loop, and reserve ports
    addresses, header_filter           clients' addresses, and their forwarded headers
    node_ids, request_table            references to other nodes, and unanswered requests to them

The host:
    platforms                          what differs between Linux, macOS and Windows
    cgroups, cpu_limit, memory_limit   the resources that the process may use
    fork_server, fork_client           start the nodes of tests without importing relay again
    fork_descriptors                   the sockets and locks that a forked child releases
    process_limits                     its present memory, and its limit on open files
    malloc_trim                        tunes the allocator, and returns freed memory to the system
    proportional_size, young_objects   the size of shared buffers, and quick garbage collections
    collection_pauses                  how long the garbage collections took
    bounded_table                      a dictionary that evicts its oldest entries
    thread_wakeup                      wakes a thread without holding the GIL
    cycles                             avoids reference cycles
    atomic_write, own_files            replace a file, and recognize the node's private ones
    file_owner                         keeps the owner of the files that root replaces
    extras, version                    optional libraries, and the installed version

Text for operators:
    log_text, log_throttle             format log events, and limit their rate
    error_text                         formats the application's exceptions safely
    retired_arguments                  the upgrade steps for arguments that can only be true
    escaping, redaction                escape control characters, and mask credentials
"""
