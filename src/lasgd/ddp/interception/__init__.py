"""Changes to PyTorch, other than the wrappers.

attributes      replaces an attribute of another library, if it exists
program_calls   shows the program's collectives to handlers
first_replica   makes torch.distributed.checkpoint save one replica
agent_store     keeps a restart by torchrun from reading the keys of an earlier start
"""
