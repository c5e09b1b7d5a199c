"""Support for ``test_repetitions``, which checks that finished work leaves nothing behind.

census      counts the objects that a process keeps, and finds reference cycles
exemptions  the bounded caches, and the cycles that libraries make
sockets     the work that needs a real node, and a plugin that reports its cycles
scene       runs an operation of the client, and decides how it ends
operations  one use of each public operation of the client
"""
