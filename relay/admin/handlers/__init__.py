"""Implements the admin operations. Each is declared in the module of the same name in ``relay.admin.schema``."""
