"""Keys, locks, elections and application configuration, on top of the ``$raft`` and ``$config`` procedures.

============  ==========================================================================
keys          ``client.keys``: typed reads, conditional writes, transactions and watches
transactions  the conditions and steps of a transaction
leases        a lease that is renewed for as long as a block runs
elections     ``client.lock`` and ``client.election``
key_group     ``client.key_group``: keys, locks and elections in a separate space
config        ``client.config``
values        converts between Python values and stored bytes
watch         the base class of watches, which continue after an interruption
key_watch     the watch for keys, which delivers each change exactly once
calls         calls the procedures
cancel_scope  cancels the body of an ``async with`` block, on asyncio and on Twisted
============  ==========================================================================
"""
