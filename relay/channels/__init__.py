"""A channel layer for Django Channels. It needs the ``channels`` extra.

::

    CHANNEL_LAYERS = {
        "default": {
            "BACKEND": "relay.channels.RelayChannelLayer",
            "CONFIG": {"urls": ["tcp://127.0.0.1:8000"], "user": "shop", "password": os.environ["RELAY_PASSWORD"]},
        },
    }

===========  ===============================================================
_layer       the interface that Channels calls, in any thread or event loop
_router      one process's groups, and its requests to other processes
_queues      named channels, as for ``runworker``
_connection  the client, its retries, and the format of what it sends
_mailboxes   the messages that have arrived but have not been received yet
===========  ===============================================================
"""

from relay.channels._layer import RelayChannelLayer

__all__ = ["RelayChannelLayer"]
