"""Compatibility with Cable: its client protocol, its HTTP and gRPC APIs, and its configuration files."""
