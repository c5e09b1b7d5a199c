"""Crosses every way of sending with every protocol that can receive."""
