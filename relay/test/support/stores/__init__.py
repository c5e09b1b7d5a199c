"""The model of the stores, and the state machine that compares real nodes with it."""
