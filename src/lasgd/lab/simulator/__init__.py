"""A discrete-event simulator that runs the real algorithms in virtual time, with modeled steps and links."""
