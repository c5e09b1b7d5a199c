"""The TURN server's state machine. It does no I/O."""
