"""Ensures that each webhook event such as ``joined`` is followed by its counterpart, even if its node is lost.

An event is *open* until its counterpart has been sent. Every node with webhooks knows all open events, and one of them
regularly closes those whose subjects are gone. A counterpart's ID is derived from that of the open event, so receivers
recognize it as a duplicate if two nodes send it.

    tracker       pairs events, and sends the missing counterparts
    table         holds the open events, in memory and in the store
    replication   copies them to the other nodes
"""
