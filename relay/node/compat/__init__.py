"""Server-side APIs of the systems that relay can replace."""
