"""Connections and sessions: admission, resume, send buffers, wills and persistence."""
