"""The `lasgd` command-line interface, with one module per subcommand."""
