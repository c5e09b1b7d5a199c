"""The configuration files of other servers as relay's: docs/migrating.md."""
