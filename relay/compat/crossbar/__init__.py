"""Support for applications that move from Crossbar.io: its configuration, HTTP bridge and components.

integration              what this package adds to a node
http_bridge              the HTTP publisher and caller
component                runs a component as a process of its own
importer, import_source  convert a configuration, and report what was left out
import_transports        transports become listeners
import_logins            their ``auth`` sections become credentials
import_roles             the realms' roles and event histories
import_components        components become ``components`` entries, or commands
"""
