"""The core's side of traffic between nodes. ``relay.internode`` explains the protocol.

peers            the interface through which the core reaches other processes
outbound         helpers for addressing messages and adding up their counts
inbound          handles what other processes send
interfaces       internal requests, shared tables and gaps in histories
round_trips      asks the other processes in order with the messages
announcing       waits until the other processes know of a change
lookups          the interface of the shared table of names
reporters        chooses the nodes that send a name's webhooks
missed_messages  tells the subscribers of a gap, once this process has caught up
"""
