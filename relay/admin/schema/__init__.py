"""What may be asked and told: one module of declarations a subject, put together in ``relay.admin.schema.catalog``."""
