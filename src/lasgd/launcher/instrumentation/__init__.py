"""Makes an unchanged single-process training program the main program of a run, or a helper.

docs/design/0073-main-program.md gives the reasons. Read the modules in this order:

1. `settings`, `bootstrap` and `startup` reach the program's Python, and `torch_patches` lists every
   change to PyTorch. `private_files` keeps the files of a further GPU's program apart.
2. `program` receives the calls of those patches, and gives the process its role. `training_loop`
   follows the optimizers and the loaders, and `stage` describes what they train on what.
3. `protocol` has the messages between the roles, and `channel` carries them.
4. `main_program` decides when helpers take part, and `helper_list` remembers their answers.
   `generation` hands out the work, which `batch_division` divides.
5. `helper` does that work, after `admission` has shown that it is the same. Before that,
   `differences` compares the `fingerprint` of both programs, with `summaries` of their data.
6. `reporter` tells the user what `speedup_meter` has measured, and `gain` has its sentences.
"""
