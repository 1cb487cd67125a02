"""The `lasgd` command-line interface.

Start with `app`, which dispatches to the subcommands and turns errors into exit codes.

    run                           runs a DDP program, or a script that calls `attach`
    selftest                      checks DDP training on several machines (selftest/)
    lighthouse, watch, doctor     serve, monitor and diagnose a run
    train, inference              train an image classifier and use it
    simulate, compare             run experiments and report their results

The commands that take training settings resolve them in `options`, and check them in `validation`.
`doctor` uses `host_checks`.

The `Args:` section of a command's function is the text of its options in --help.
"""
