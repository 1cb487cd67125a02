"""`handshake` compares the ranks and times their link, and `cluster` connects their machines."""
