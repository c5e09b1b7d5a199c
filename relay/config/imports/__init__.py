"""Converts the configuration files of other servers, such as Mosquitto and Centrifugo, to relay's format.

The importers for other servers are in ``relay.compat``. See docs/integrations/migrating.md.

    source_file, go_syntax    read the original file, if necessary as Go programs do
    defaults                  lists the limits that the result gets from relay's defaults
    mosquitto, mosquitto_acl  convert Mosquitto's configuration and its ACL file
"""
