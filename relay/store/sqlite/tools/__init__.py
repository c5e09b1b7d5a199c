"""Backup, check, dump, repair and export of a SQLite store."""
