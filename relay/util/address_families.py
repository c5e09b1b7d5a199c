"""The order in which to try a host's IP addresses, and the delay between the attempts (RFC 8305)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import Final

ATTEMPT_DELAY_S: Final = 0.3
"""How long one IP address of a host may stay silent before the next is tried as well."""


def alternate_families(ips: Sequence[str]) -> list[str]:
    """Order IP addresses so that IPv4 and IPv6 take turns, starting with the first address."""
    first_family = [ip for ip in ips if (":" in ip) == (":" in ips[0])]
    other_family = [ip for ip in ips if ip not in first_family]
    return [ip for pair in zip_longest(first_family, other_family) for ip in pair if ip is not None]
