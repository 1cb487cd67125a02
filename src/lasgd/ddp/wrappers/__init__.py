"""What the program calls in place of PyTorch and DeepSpeed.

data_parallel      `lasgd.DistributedDataParallel`, whose `gradient_hooks` report its passes
joins              tells those when the program is within `join()`
fsdp               `lasgd.fully_shard`; `meshes` keeps the program's own device mesh usable
fsdp_compression   sends its compressed gradients during the backward pass
named_meshes       the argument `dp_mesh_dims` of `fully_shard`
zero               DeepSpeed, with `zero_gradients`, `zero_writes` and `zero_checkpoints`
shards             what FSDP2 and DeepSpeed have in common, with `shard_grid`
mean               `lasgd.mean_model`
modes              the user's mode, and the messages for a program that stays as it is
registration       connects each new wrapper to the coordinator of its process
this_process       where the wrappers find their state
"""
