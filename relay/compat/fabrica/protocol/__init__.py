"""The client protocols of Fabrica Net and its Janus gateway. See docs/integrations/fabrica.md."""
