"""Fault injection for networks, disks and clocks."""
