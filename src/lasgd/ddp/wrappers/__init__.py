"""What the program calls in place of PyTorch and DeepSpeed.

data_parallel   `lasgd.DistributedDataParallel`, whose `gradient_hooks` report its passes
joins           tells those when the program is within `join()`
fsdp            `lasgd.fully_shard`; `meshes` keeps the program's own device mesh usable
fsdp_compression  sends its compressed gradients during the backward pass
named_meshes    the argument `dp_mesh_dims` of `fully_shard`
zero            the adapter for DeepSpeed, with `zero_writes` and `zero_checkpoints`
shards          the rows and columns of ranks, which FSDP2 and DeepSpeed have in common
mean            `lasgd.mean_model`
modes           the user's mode, and the messages for a program that stays as it is
registration    connects each new wrapper to the coordinator of its process
"""
