"""Persistent sessions, which survive a restart or the failure of their node.

persistence          what is stored of a session, and when; start here
local_sessions       keeping sessions in the node's own store
replication          keeping them in a cluster's store or in Redis, and adopting those of failed nodes
replicated_session   what one such session stores for the node that adopts it
change_batch         collecting their changes for one atomic write
owed_events          delivering what a session is owed from before the session journal covered it
redo_log             delivering what they missed if a node with its own store crashes
identity_record      the stored form of an identity
grant_records        the stored form of the grants of subscriptions
record_repair        repairing malformed records
restored_messages    letting restored sessions share their messages in memory
subscriptions        which publications must wait until such sessions are on the node's disk
local_writes         that wait, and the retries of failed writes
"""
