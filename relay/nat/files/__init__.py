"""Files: ``part`` is one that is arriving, at a client or at a node; ``shelf`` the node's store for users who are away;
``procedures`` and ``web`` are its doors. The calls are in ``relay.wire.files``."""
