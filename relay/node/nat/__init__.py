"""Services for peer-to-peer connections, tunnels, stored files and the reverse proxy."""
