"""Presence: the members of channels, and the status of users.

members   channel members, and join and leave events; start here
grace     treats a member that returns quickly as never having left
handover  one grace period across workers and nodes
counts    counting the distinct users in a channel
matches   listing the occupied channels that match a pattern
batches   sending the joins and leaves of large channels in batches
shared_queries  one query to the other processes for many equal requests
connected whether a user has a connection in any process
users     users' online status and last-seen times
"""
