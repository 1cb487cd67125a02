"""What every layer uses: errors, validation of peer input, signals and the version."""
