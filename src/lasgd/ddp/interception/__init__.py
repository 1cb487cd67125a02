"""Changes to PyTorch, other than the wrappers.

attributes      replaces an attribute of another library, if it exists
program_calls   shows the program's collectives to handlers
places          identifies the place of the program from which a call comes
first_replica   makes torch.distributed.checkpoint save one replica
agent_store     keeps a restart by torchrun from reading the keys of an earlier start
"""
