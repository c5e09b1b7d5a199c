"""Publish/subscribe channels and their histories.

channels                    subscribe, unsubscribe and publish
subscribe_access            authorizing a subscription, with its presence and recovery
backend_publisher           publishing for the APIs, the outbox and broker sources
distribution                delivering, forwarding and acknowledging a publication
shortcuts                   the channel settings with which publications may bypass the general path
event_filters               per-subscription tag filters, rate limits and conflation
shared_subscriptions        subscriptions that divide messages among a group
group_queues, group_feeder  the queues of those with stored members, and their consumers
subscription_grants         per-subscription tokens and their expiry
memberships                 subscriptions that apply to all sessions of a user
histories                   storing publications before delivery
plain_events                decoding the events of shared histories quickly
history_requests, recovery  reading history, and replaying missed events on subscribe
replay_cache                sharing the encoded events among the recoveries of a large channel
purging                     deleting a history and its last value
continuity                  keeping events of a cluster-wide history in order and without gaps
pattern_gaps                announcing the gaps of subscriptions to patterns
"""
