"""The client's protocol state machine. It does no I/O: ``core`` takes input and returns ``effects``."""
