"""The reverse proxy's service and its admin operations."""
