"""NAT traversal protocols. This package does no I/O; callers supply datagrams, addresses and the time.

stun, binding     the STUN codec and binding server
nat_detection     classifies the local NAT
strategies        chooses a hole punching method
hole_punch        performs one attempt
address_policy    classifies addresses that a remote party supplies
turn              the TURN server
"""
