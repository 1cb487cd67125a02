"""The `lasgd` command-line interface.

Start with `app`, which dispatches to the subcommands and turns errors into exit codes.

    run                                         runs any PyTorch program on several machines
    lighthouse, watch, doctor                   serve, monitor and diagnose a run
    train, inference                            train an image classifier and use it
    simulate, compare                           run experiments and report their results

The commands that take training settings resolve them in `config` and `multi_gpu_options`, check
them in `settings_validation`, and arrange them for --help in `option_groups`.

The `Args:` section of a command's function is the text of its options in --help.
"""
