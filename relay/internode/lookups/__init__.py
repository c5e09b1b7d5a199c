"""Routes by looking names up in a shared table, so that no process has to know the users and channels of the others.

``docs/internals/redis-routing.md`` states the guarantees.

    exchange    creates the components below and connects them
    rounds      batches reads and writes of the table, and keeps outgoing records in order meanwhile
    forwarding  has the table send a round's records on, where it can
    hosts       translates the table's entries into peers
    announcer   lists this process's names in the table
    outbound    sends messages and queries to the processes that a lookup finds, and announces logins to them
    calls       routes calls to a user or session
    occupancy   reports first and last members
    watched     remembers what local watchers were told
    reconciler  repairs the changes of occupancy that were lost

Invariant:
    A name is in the table before its client gets a confirmation, and each message reads the table after it was
    accepted. Nothing is cached, so a message finds every receiver that was confirmed before it. In case of doubt, too
    many processes get the message: all of them after a failed read, and always one whose writes have failed, which
    announces that it is *unlisted*. No record overtakes an unfinished lookup.

State:
    - Each process owns its names, in ``ListingAnnouncer.listed_flags``. Its entries in the table are a copy.
    - ``NameTableMaintainer`` rewrites that copy after a loss, and deletes the entries of processes that are gone.
    - Patterns, shared subscriptions and procedures are not in the table. They are announced, as in the parent package.
    - Nobody owns a name's occupancy. The process whose write changes it notifies the others, once.

When a node pauses or returns:
    - Once it has expired and left the roster, its entries are deleted, and the names that only it had are reported as
      vacated.
    - When it returns, its next access shows that the entries are gone. It is unlisted until it has rewritten them.
      Messages that were sent before its peers learn of that do not reach it.
    - A change of occupancy goes only to the peers that are linked at that moment. After a peer's return, both sides
      therefore read their watched names again, and send the differences to their watchers. A report for the webhooks
      is repeated unless its receiver is known to have got it.
    - A process that is in the roster keeps its members, even while it cannot be reached.
"""
