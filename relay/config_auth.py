"""Authentication settings. This is the public import path for the classes in ``relay.config.auth``."""

from relay.config.auth import EVERYTHING, Anonymous, Auth, CallOut, DuplicateDevice, Jwt, KeyUser, Permit, StaticUser

__all__ = [
    "EVERYTHING",
    "Anonymous",
    "Auth",
    "CallOut",
    "DuplicateDevice",
    "Jwt",
    "KeyUser",
    "Permit",
    "StaticUser",
]
