"""Connects ranks, within a cluster and between sites.

messaging    encrypted messages, the relay and the store
transport    collectives between a fixed set of ranks, over those messages or over Gloo
rendezvous   groups of ranks, and how those of a static run find each other
backend      the process group that `lasgd run` gives to a program
"""
