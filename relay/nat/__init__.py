"""NAT traversal, and other ways to reach clients and the services behind them.

signaling, procedures    set up peer-to-peer calls between clients
ice                      STUN, TURN, NAT detection and hole punching
files                    stores files for offline users
tunnels                  exposes a client's local service through the node
proxy                    the HTTP reverse proxy
"""
