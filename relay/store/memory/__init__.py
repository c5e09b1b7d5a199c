"""Stores that keep histories and queues in memory."""
