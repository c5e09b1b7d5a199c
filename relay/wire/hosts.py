"""Formats hosts for URLs and addresses."""


def bracket_host(host: str) -> str:
    """Return ``host`` as it is written before a port: an IPv6 address in brackets, and anything else as it is."""
    return f"[{host}]" if ":" in host else host
