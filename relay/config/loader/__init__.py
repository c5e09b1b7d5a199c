"""Reads the configuration from files and environment variables, and explains errors in it.

load              the entry points; also resolves secrets and compares configurations
parsers           parses YAML, JSON and TOML
parser_limits     rejects documents that would be expensive to parse
yaml_versions     reads and writes YAML 1.2, and finds the values that YAML 1.1 reads differently
xml_file          parses XML
env               applies ``RELAY_*`` environment variables
retired           accepts retired settings at their remaining value, and refuses others with the upgrade step
fabrica_env       reads the variables with which Fabrica describes a deployment
_urls             moves the parts of a server's URL into the settings that they stand for
_secret_text      the type of a secret whose reference has been resolved
_reload           decides which changes a running node applies
protocol_plugins  registers the wire protocols that other packages provide
own_paths         lists the paths that the settings name, and which of them are private
source_overlap    finds the ``config_sources`` that overlap the node's configuration or data
coercion          converts values such as ``2m`` and ``127.0.0.1:8080`` to their settings' types
invisible         finds invisible characters
file_notes        warns about text that is valid but probably a mistake
paths             expands file paths
plugin_values     finds the references in ``plugin_settings``, and masks that section
schema            inspects the types of the settings
error_messages    explains validation errors
suggestions       suggests corrections for common errors
redaction         masks secrets in error messages
"""
