"""Encrypted communication between the processes of a run, over ZeroMQ.

One server, on the only port that must be reachable, hosts the key-value store and the relay:

    store_server          the server, and the format of its requests
    key_value_service     the operations of the store
    relay                 forwards packets between processes that cannot connect to each other
    store_client          the client of the store and the relay

Tensors travel as messages between processes:

    messenger             sends messages by name, directly or through the relay
    message_stream        splits messages into packets, and resends lost packets
    congestion            limits the bytes in flight

The server and the messengers use `secret` and `authentication` to admit only the processes of the
run. `connection`, `sockets` and `interfaces` are helpers for connections and addresses.

`protocol` has the version of the wire format, and validates everything that a peer sends.
"""
