"""Keeps the collectives right in which a program uses values of its local shards.

own_shards       corrects or refuses such a collective; start here
marks            the tensor subclass that follows values from local shards
shard_numbers    the same for Python numbers
number_hooks     passes the marks of numbers on to new tensors
private_shards   marks the shards that the program takes from `_local_tensor` or `ds_tensor`
untraced_sums    detects all-reduces of values whose mark was lost
"""
