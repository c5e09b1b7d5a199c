"""STUN and TURN listeners."""
