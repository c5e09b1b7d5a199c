"""Converts the configuration files of other servers, such as Mosquitto and Centrifugo, to relay's format.

``source_file`` reads the original file, and each other module converts one server's settings. See
docs/integrations/migrating.md.
"""
