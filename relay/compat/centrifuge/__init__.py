"""Centrifugo's server API and its HTTP transports."""
