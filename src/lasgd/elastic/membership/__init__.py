"""Keeps the replicas consistent at the start of a run, after a membership change, and at the end.

elastic/lighthouse decides who the members are. This package gives them the same model
and run state. Start with `manager`, which describes one membership change.

- At the start, `initial_sync` compares settings and models, and copies the weights.
- `frozen_weights` sends a joining rank the tensors that are not averaged, and notices if an
  optimizer begins to train them.
- At the end, `final_rounds` completes the final average despite lost ranks, and makes the tensors
  that are not averaged equal.
"""
