"""relay: a real-time messaging server."""

from relay import _aliases  # noqa: F401 - installs the importer for old module names
