"""How ranks reach each other: messages (network), collectives (transport), members (rendezvous)."""
