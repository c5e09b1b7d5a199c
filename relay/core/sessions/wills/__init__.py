"""Last wills: messages that are published on a client's behalf when its connection is lost.

keeper         the wills of this process, and when each is published; start here
local          the wills that this node publishes after a crash
stored         the wills that another process publishes if this one is lost
births         the restored wills that a restarted program has outdated
confirmations  acknowledging a will only once it is stored
"""
