"""Rendezvous and membership: which ranks take part in a run, and what happens when one is lost."""
