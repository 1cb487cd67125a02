"""Keeps the replicas consistent at the start of a run, after a membership change, and at the end.

`lasgd.library.communication.rendezvous` decides who the members are. This package gives them the
same model and run state. Start with `manager`, which describes one membership change.

- At the start, `initial_sync` compares settings and models, and copies weights with `broadcast`.
- Before a rank joins, `frozen_weights` sends it the tensors that are never averaged.
- `departure` decides when a rank may leave.
- `trained_parameters` finds unfrozen parameters, which the manager then adds to the averaged ones.
- At the end, `final_rounds` completes the final average despite lost ranks, and `final_buffers`
  equalizes the tensors that are not averaged.
"""
