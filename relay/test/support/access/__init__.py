"""A model of access control, and a state machine that compares running nodes with it."""
