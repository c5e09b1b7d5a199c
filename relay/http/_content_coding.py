"""Negotiates the compression of responses (RFC 9110 section 12.5.3)."""


def accepts_gzip(accepted: bytes) -> bool:
    """Return True if an ``Accept-Encoding`` header allows gzip."""
    for encoding in accepted.lower().split(b","):
        name, _, weight = encoding.replace(b" ", b"").partition(b";q=")
        if name == b"gzip":
            return not weight or weight.strip(b"0.") != b""
    return False
