"""Connections and sessions: admission, resumption, send buffers, wills and persistence.

admission, drain            accepting connections, and disconnecting them gradually
call_drain                  finishing the running calls before a stopping node disconnects
connection, welcome         the handshake and heartbeats of one connection
login                       the steps from a hello to an open session
rate_limit, outbox          inbound rate limits and the outbound send buffer
session, stale_messages     one session and its resume buffer
manager, tokens             the session lifecycle and credential expiry
rights, role_change         what a session may keep when its credential, permissions or role change
internal_session            a session for requests made from inside the node
in_process                  the connection of a client that runs inside the node
wills                       messages published when a client is lost
persistence, replication    sessions that survive a restart or a node failure
stored_subscriptions        which publications must wait until such sessions are on the node's disk
local_writes                that wait, and the retries of failed writes
migration                   moving sessions between nodes
"""
