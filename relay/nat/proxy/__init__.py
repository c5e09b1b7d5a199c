"""The HTTP reverse proxy, which forwards requests to backends according to a routing table.

::

    listener ─▶ frontend ─▶ routes ─▶ request ─▶ pool ─▶ backend ─▶ connectors: TCP, Unix, tunnel, procedure

``proxy`` holds the active configuration: the operator's table and dynamic routes such as tunnels. ``validation`` checks
a table and ``versions`` stores earlier ones. ``headers`` rewrites headers, and ``splice`` handles upgraded connections.
``health`` checks backends, and ``acme`` obtains certificates. ``drivers`` lets HAProxy or nginx do the forwarding from
the same table.
"""
