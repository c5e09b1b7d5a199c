"""Declares the admin operations, one module per subject. ``relay.admin.schema.catalog`` collects them.

The docstrings and field descriptions of requests and replies are published in OpenAPI, gRPC and ``--help``.
"""
