"""Finds what would give the program a wrong value, and corrects it or ends the averaging.

lockstep        ranks that run ahead, are lost, or wait for each other in different collectives
optimizers      optimizers that cannot be averaged
norms           gradient norms that are larger than DDP's
norm_decisions  ranks that would decide differently by such a norm
unlike_data     ranks whose data has different distributions
unaveraged      hyperparameters, frozen weights, buffers and masks that come to differ
shard_copies    copies of a shard that should be equal
own_shards      the program's collectives of its shards, which `marks` and `shard_numbers` follow
number_hooks    passes the marks of numbers on to new tensors
untraced_sums   sums that may come from shards by a way that marks cannot follow
private_shards  marks the shards that the program takes from `_local_tensor` or `ds_tensor`
"""
