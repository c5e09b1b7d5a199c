"""Implements the admin operations that ``relay.admin.schema`` declares, under the same file names."""
