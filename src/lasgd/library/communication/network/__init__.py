"""Sockets, authentication and the key-value store that ranks share."""
