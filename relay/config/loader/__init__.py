"""Reads the configuration from files and environment variables, and explains errors in it.

    load             the entry points; also resolves secrets and compares configurations
    parsers          parses YAML, JSON and TOML
    env              applies ``RELAY_*`` environment variables
    paths            expands file paths
    schema           inspects the types of the settings
    error_messages   explains validation errors
    suggestions      suggests corrections for common errors
    redaction        masks secrets in error messages
"""
