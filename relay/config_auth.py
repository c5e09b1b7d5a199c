"""Who may come in, as the configuration says it: the public name of what stands in ``relay.config.auth``."""

from relay.config.auth import EVERYTHING, Anonymous, Auth, CallOut, DuplicateDevice, Jwt, KeyUser, Permit, StaticUser

__all__ = [
    "EVERYTHING", "Anonymous", "Auth", "CallOut", "DuplicateDevice", "Jwt", "KeyUser", "Permit", "StaticUser",
]
