"""In-process tests with a fake clock. The directories mirror those of ``relay``."""
