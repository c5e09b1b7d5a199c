"""A second import path for ``relay.config.auth.Permit``."""

from relay.config.auth import Permit

__all__ = ["Permit"]
