"""A soak that checks that no process grows with time, or with the number of past operations.

Modules:
    campaign      the command, which paces the work and reports
    site          the processes of one topology
    application   the plugin and the room class that the nodes load
    programs      the long-lived clients, the ``Worker`` and ``relay expose``
    activities    what long-lived and short-lived clients do
    caches        makes the nodes' caches small enough to fill
    census        attributes a process's memory to its objects
"""
