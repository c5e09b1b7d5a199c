"""Gives each invocation its own Sentry scopes, as Sentry's integrations do for a web framework's requests.

Sentry keeps the current user, tags and breadcrumbs in mutable objects, to which context variables only refer. Copying a
context therefore does not separate them. relay never imports Sentry, and does this only if the application has.
"""

from __future__ import annotations

import sys
from contextvars import Context, copy_context


def is_sentry_imported() -> bool:
    """Return whether the application has imported a version of Sentry's SDK that has isolation scopes."""
    return hasattr(sys.modules.get("sentry_sdk"), "isolation_scope")


def copy_with_own_scopes() -> Context:
    """Return a copy of the current context in which Sentry's scopes are copies too."""
    with sys.modules["sentry_sdk"].isolation_scope():
        return copy_context()
