"""Work queues: messages are stored until a consumer acknowledges them.

    push ─▶ enqueue ─▶ registry ─▶ store ─▶ loader ─▶ window ─▶ queue ─▶ consumers
                                                                settlement ◀── ack, nack or lease timeout

    queues          the entry point for sessions and for the node's own services
    enqueue         chooses the queue for a push and builds the record to store
    away_pushes     pushes with the rule ``inbox: away``, stored unless a client confirms them
    queue           one queue and its delivery loop
    limiter         limits a queue's running jobs and its starts per second
    consumers       client and in-process consumers, and their credits (prefetch)
    ready_realms    tells the workers of all realms where a job is ready
    window          the part of a queue that is in memory
    loader          fills windows from the store
    lookahead       finds the messages of a better priority beyond a window, and keeps them in a ``priority_index``
    skipped_delays  an index of the delayed messages that did not fit in a window
    overdue         measures how long the oldest due message has waited
    inbox_events    reports the messages that are stored for an offline user
    shares          divides a queue that is half full among the senders that have a budget
    recount         recounts a queue that appears to be full
    expiry          forgets idle queues whose messages have expired
    settlement      acknowledgements, retries and lease expiry
    refunds         stores how many of a job's deliveries a stop has cut short
    crashes         sets aside a job that keeps ending the process of a plugin
    dead_letters    publishes dead letters
    registry        the node's queues, and batched writes to the store
    sessions        handles consume, credit, ack, nack and renew frames
    lost_jobs       tells a consumer that has reconnected whether its job can still come back
    admin           inspects, pauses and purges queues
    _job_commands   the admin API's commands for single jobs, which use ``_job_listing`` and ``_job_changes``
    reads           awaitable reads from the store, for those commands
    tracking        tracked jobs, with their handles, progress and results
    schedules       recurring (cron) jobs, with ``schedule_records`` (their ages) and ``schedule_progress`` (last runs)
    cron_times      the times that a cron expression matches in a time zone
    metrics         per-queue counters
    migration       moves a session's consumers to another node
    cluster         access to queues whose leader is another node

Terms used in this package:

- A *put* is a request to enqueue a message. The store gives each message a *number*, which clients call its offset.
- A *lease* reserves a delivered message for one consumer for a limited time. The consumer *holds* the message.
- A consumer *settles* a message by acknowledging it (ack) or rejecting it (nack).
- A *dead letter* is a message that was set aside because it could not be processed.
- The *stored name* of a queue is its name in the store. It differs from the client's name for the queue only in the
  case of a user's inbox: ``$inbox`` is stored as ``$inbox.USER``.
"""
