"""Compatibility with Centrifuge's clients, and with Centrifugo's server API and configuration files."""
