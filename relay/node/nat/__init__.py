"""Services for direct paths, tunnels, stored files and the reverse proxy."""
