"""Makes a dead letter of a job that keeps ending the process of its in-process consumer.

    a crash ─▶ marked delivery ─crash─▶ marked delivery ─crash─▶ marked delivery, alone ─crash─▶ dead letter

The store normally learns of a delivery only when it ends, so a job that kills its node leaves no trace. After a sign of
a crash, a queue's leader therefore stores a *mark* before it sends an inherited job to a plugin. The end of the attempt
replaces the mark. One that still says "running" when the job is next due counts as a crash, apart from
``deliveries_max``. Healthy jobs share the first crashes, so only one during an isolated attempt is final.

    marks       the stored form of a mark
    evidence    whether a process may have crashed
    guard       counts the crashes, and delays each delivery until its mark is stored
    isolation   keeps other jobs away from a job's last attempt

Each mark costs an extra write. A node on Redis that starts with an empty data directory assumes a crash. The dead
letter's ``deliveries`` omits the attempts that crashed the leader, so it can be 0.
"""
