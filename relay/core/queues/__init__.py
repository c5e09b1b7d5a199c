"""Work queues: messages are stored until a consumer acknowledges them.

    push ─▶ enqueue ─▶ registry ─▶ store ─▶ loader ─▶ window ─▶ queue ─▶ consumers
                                                                settlement ◀── ack, nack or lease timeout

    queues         the entry point for sessions and for the node's own services
    enqueue        chooses the queue for a push and builds the record to store
    queue          one queue and its delivery loop
    consumers      client and in-process consumers, and their credits (prefetch)
    window         the part of a queue that is in memory
    loader         fills windows from the store
    recount        recounts a queue that appears to be full
    settlement     acknowledgements, retries and lease expiry
    dead_letters   publishes dead letters
    registry       the node's queues, and batched writes to the store
    sessions       handles consume, credit, ack, nack and renew frames
    admin          inspects, pauses and purges queues
    schedules      recurring (cron) jobs
    metrics        per-queue counters
    migration      moves a session's consumers to another node
    cluster        access to queues whose leader is another node
"""
