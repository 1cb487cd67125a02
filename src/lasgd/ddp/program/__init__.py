"""What lasgd knows about the program.

wrapped_models    its models, whichever library has wrapped them
optimizer_watch   its optimizers, and their steps so far
shared_rates      keeps their learning rates equal after a return to a safe state
context           these, together with the other parts that last for a whole run
"""
