"""Routes messages through other nodes when a direct link is down."""
