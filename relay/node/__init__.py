"""One process put together: the parts of a node made from its configuration, and what belongs to the process.

    tap ─▶ process ─▶ capability: a service over those that parts lists

stores, redis_stores, core, redis, authentication, webhooks, cluster_member, mesh, handlers, direct, clients, admin,
listeners                   the capabilities, one each; ``docs/architecture.md`` has them in their order
cluster, cluster_metrics    the cluster's log and links, and its metrics; ``message_metrics``: messages between nodes
exchange                    messages between the clients of this node and those of others
sharing                     what all nodes have: memberships of users, revoked tokens
agent                       the node's HTTP client
keys                        files with the node's keys and those of other servers
plugins                     loads the application's plugins
signals, logs               what a running process is asked by signals; where it writes its log
heap                        freed memory goes back to the system
check                       checks across settings: conflicts, missing files, unsafe combinations
advice                      what the log says at the start about settings that may surprise
"""
