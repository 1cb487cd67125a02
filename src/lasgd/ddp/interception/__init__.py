"""Hooks into PyTorch, other than the wrappers. system/replacements.py declares their names.

program_calls   shows the program's collectives to handlers
call_sites      identifies the call stack from which a call comes
first_replica   makes torch.distributed.checkpoint save one replica
agent_store     keeps a restart by torchrun from reading the keys of an earlier start
"""
