"""Tracked jobs, whose handle tells their state, progress and result.

    worker ── renew with progress, ack with result ─▶ the queue's leader ◀─ requests ◀── follower with a handle

    labels       recognizes tracked jobs
    reports      takes their progress and results from workers
    results      stores a result before its job is deleted, and holds those that have no room
    ends         stores how they ended, and finds those records again
    recent_ends  remembers the latest of those records
    renumbering  adds records that lead to the new numbers of jobs after a move
    tickets      finds the jobs whose handles an outbox has made before they had a number
    refusals     reports a problem while those records have no room
    messages     keeps the message that a handler has left for the followers of a dead letter
    status       works out the status of one job
    followers    wakes the requests that wait for a change, and logs the changes of idle jobs
    requests     checks the requests that present a handle
    forwarding   passes them to the leader, and limits their number
    idle_jobs    remembers on the follower's node which jobs have not changed
    parking      lets the requests about those jobs wait there

Invariants:
    - The queue is the only source of a job's state. Its end record counts only once the job has left the queue, so a
      crash between the two writes shows a follower nothing that could later be taken back.
    - A cancelled job that stays in a shared queue is shown as ``cancelled`` only once an irrevocable record says so.
    - A result is stored before its job is deleted. It may use the job's space already, so that a full store drains.
    - Progress and results arrive in the frames that renew and acknowledge a job, which only its holder can send. They
      are never published, so no subscriber, bridge or webhook can get them.
    - Whatever changes a stored or leased job must notify ``Followers``, because an idle job is not read again.
    - ``gone`` is said only by a leader that has just confirmed that it still leads.
"""
