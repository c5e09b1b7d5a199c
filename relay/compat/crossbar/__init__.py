"""Support for applications that move from Crossbar.io: its configuration, HTTP bridge and components."""
