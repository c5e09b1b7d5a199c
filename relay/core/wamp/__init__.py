"""The WAMP meta API."""
