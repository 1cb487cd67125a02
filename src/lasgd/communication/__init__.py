"""How the ranks of a run find and reach each other.

Each subpackage builds on the one before it:

    network       encrypted messages between processes, the relay, and the key-value store
    transport     collectives between a fixed set of ranks, over Gloo or over those messages
    rendezvous    which ranks take part, and a new transport whenever the members change
    backend       the process groups of a DDP program under `lasgd run`

The rest of the library uses these subpackages mostly through `rendezvous.group.RankGroup`.
"""
