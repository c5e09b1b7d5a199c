"""KCP: reliable streams over datagrams, with error correction, encryption and multiplexing.

This package does no I/O. Callers supply the time and random bytes.
"""
