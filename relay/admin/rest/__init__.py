"""The HTTP front end of the admin operations, and its OpenAPI document."""
