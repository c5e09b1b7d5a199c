"""Tests that use real sockets, threads or node processes."""
