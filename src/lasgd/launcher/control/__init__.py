"""What all runs have in common. See docs/explanation/launcher.md#agents-and-the-registry.

    heartbeat          the reports that a machine sends, and the status that it gets in reply
    machine_registry   the first machine's service, which collects the reports
    agent              runs the ranks of one machine

A *policy* is a subclass of `Agent` with one of `MachineRegistry`. The first says what happens on a
machine when a rank fails, and the second decides the outcome of the run.
"""
