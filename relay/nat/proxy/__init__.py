"""The HTTP reverse proxy, which forwards requests to backends according to a routing table.

::

    listener ─▶ frontend ─▶ routes ─▶ request ─▶ pool ─▶ backend ─▶ connectors: TCP, Unix, tunnel, procedure

The diagram shows the modules that a request passes through. The ``proxy`` module holds the active configuration, which
consists of the operator's routing table and the routes that tunnels add at run time. ``validation`` checks a table and
``versions`` stores earlier ones. ``headers`` parses and filters headers, ``rewriting`` maps redirects and cookies to
the public host and path, and ``splice`` handles upgraded connections. ``health`` checks backends, and ``acme`` obtains
certificates. ``drivers`` lets HAProxy or nginx do the forwarding from the same table.
``child_process`` runs those programs and the ACME client, and ``procedure_backend`` turns requests into calls.
``passwords`` guards the backends of tunnels that have a password.
"""
