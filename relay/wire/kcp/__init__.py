"""KCP: reliable streams over datagrams, with error correction, encryption and multiplexing.

This package does no I/O. Callers supply the time and random bytes.

session, options                    combine the parts below, with named profiles; start here
machine, segment                    acknowledgements, retransmission and windows, and their format
congestion                          round-trip estimation, the congestion window and pacing
fec, reed_solomon                   forward error correction
ciphers, salsa20                    encryption
smux                                several streams in one session
_paced_stream, _paced_sender, _bbr  the variant for direct paths between clients, and its congestion control
"""
