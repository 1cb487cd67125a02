"""Saves checkpoints in the background and resumes training from them, with any number of ranks.

A checkpoint consists of one file, a shard, per rank, or of a single shard in an elastic run. Read
the modules in this order:

1. `checkpointer` is the public class, and `automatic` calls it for `attach(run=...)`.
2. `saving` collects a shard when core/milestones.py has made one due, and `storage` writes it.
3. `restoring` loads a shard into the script's objects. `selection` finds the checkpoint that all
   ranks can use, and `transfer` sends it to the ranks that lack it.
4. `stateful` adapts the script's objects, and `node_state` gathers the state of a multi-GPU node.
"""
