"""Publish/subscribe channels, with history, last values (retained messages) and presence.

channels                                subscribe, unsubscribe and publish
subscribe_access                        authorizing a subscription, with its presence and recovery
backend_publisher                       publishing for the APIs, the outbox and broker sources
distribution                            delivering, forwarding and acknowledging a publication
shortcuts                               the channel settings with which publications may bypass the general path
event_filters                           per-subscription tag filters, rate limits and conflation
shared_subscriptions                    subscriptions that divide messages among a group
subscription_grants                     per-subscription tokens and their expiry
memberships                             subscriptions that apply to all sessions of a user
histories, publish_batch                storing publications before delivery
plain_events                            decoding the events of shared histories quickly
history_requests, recovery              reading history, and replaying missed events on subscribe
replay_cache                            sharing the encoded events among the recoveries of a large channel
purging                                 deleting a history and its last value
continuity                              keeping events of a cluster-wide history in order and without gaps
pattern_gaps                            announcing the gaps of subscriptions to patterns
recent_channels                         the cluster-wide histories that had publications recently
last_values, last_value_requests        storing and reading last values
last_value_pages                        last values that are read from the store on demand
replicated_last_values                  last values in a cluster
last_value_copies                       replacing the values of a process that may have missed changes
last_value_completeness                 whether a process has all acknowledged values
last_value_views, view_access           the requests of views, and who may make them
last_value_feeds, last_value_log        the changes of the patterns that are viewed
last_value_import                       moving a former single node's last values into a cluster
presence, presence_grace                channel members, and join and leave events
presence_handover                       one grace period across workers and nodes
presence_counts                         counting the distinct users in a channel
presence_matches                        listing the occupied channels that match a pattern
presence_batches                        sending the joins and leaves of large channels in batches
user_presence                           users' online status and last-seen times
"""
