"""The fault campaign. See ``command`` for its usage."""
