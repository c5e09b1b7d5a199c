"""Connections and sessions: admission, resumption, send buffers, wills and persistence.

admission, drain            accepting connections, and disconnecting them gradually
call_drain                  finishing the running calls before a stopping node disconnects
connection, welcome         the handshake and heartbeats of one connection
receipts                    asking a client to confirm what it was sent
login                       the steps from a hello to an open session
login_claim                 who a client claimed to be, for the log of failed logins
login_subscriptions         recovery and join events for the channels that a login lists
stale_hellos                recognizing a hello that its client has abandoned
remote_counts               counting a user's sessions in other processes
rate_limit, send_buffer     inbound rate limits and the outbound send buffer
pacing, flush_backlog       making large output and busy publishers wait
pending_joins               failing a delayed reply to a request that the node has revoked
message_batch               delivering the same messages to many sessions cheaply
memory_budget, spill        the budget for all buffers, and moving offline messages to disk
session, stale_messages     one session and its resume buffer
custody                     whether this process runs a session, or it is moving or lost
gap_notices                 telling subscribers, a few at a time, that they may have missed messages
resume_window               how long a disconnected session waits for its client
manager, tokens             the session lifecycle and credential expiry
rights, role_change         what a session may keep when its credential, permissions or role change
bind_notices                telling a client which user a plugin has assigned to it
undelivered                 removing the buffered events that a returning client may not receive
internal_session            a session for requests made from inside the node
in_process                  the connection of a client that runs inside the node
wills                       messages published when a client is lost
stored                      sessions that survive a restart or a node failure
migration                   moving sessions between nodes
"""
