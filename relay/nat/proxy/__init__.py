"""The reverse proxy: requests go by one table from a listener to backends.

::

    listener ─▶ front ─▶ routes ─▶ forwarding ─▶ pool ─▶ backend ─▶ ways: address, Unix socket, tunnel, procedure
       ▲        relay.http           heads                 │ a link
       └──────────── answering, or after an upgrade splice ◀┘

``proxy`` has what is in force: the operator's table (``table`` checks one, ``versions`` keeps the last ten) and what
other parts offer, such as tunnels. ``health`` asks backends, ``acme`` gets certificates. With ``haproxy`` or ``nginx``
another program forwards by the same table; ``outside`` is what those two share.
"""
