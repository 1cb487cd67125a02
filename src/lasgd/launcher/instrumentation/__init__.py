"""Makes an unchanged single-process training program a rank of a run.

docs/design/0043-unchanged-programs.md gives the reasons. Read the modules in this order:

1. `settings`, `bootstrap` and `startup` reach the program's Python, and `torch_patches` lists every
   change to PyTorch.
2. `program` starts the run at the first optimizer step. `process_role` connects the process, `plan`
   and `speed` determine its share, and `discovery` finds its models and optimizers.
   `manual_updates` recognizes a program that has no optimizer.
3. `loader_sharing` and `batch_observer` follow the data loaders. `data_sharing` divides a loader
   with indices, and `streams` one without. `length_use` and `batch_growth` decide whether a fast
   rank gets more batches or larger ones.
4. `model_observer` notices evaluations and checkpoints. `program_run` then obtains the mean through
   `status_exchange`, and `weight_swap` puts it into the model. `epoch_times` decides whether it
   first waits for the others to finish the epoch.
5. `learning_rate` keeps the ranks on one schedule, and `seeds` makes their random numbers differ.
"""
