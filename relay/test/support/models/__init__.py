"""Reference models and contracts that implementations are compared with."""
