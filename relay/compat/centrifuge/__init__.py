"""Compatibility with Centrifuge's clients, and with Centrifugo's server API and configuration files.

integration, check       what this package adds to a node, and the checks of its settings
protocol                 the client protocol
http_transports          routes for clients that cannot use WebSocket
api                      Centrifugo's HTTP API
importer, import_source  convert a configuration, and read it by the names of version 6
import_namespaces        namespaces become permissions, channel rules and hooks
import_tokens            token settings become ``auth.jwt``
import_proxies           proxies become auth webhooks and HTTP hooks
import_consumers         PostgreSQL consumers become bridges
"""
