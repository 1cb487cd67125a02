"""The state of a run that all ranks agree on, because they derive it from the same status table.

Start with run_state.py. The other modules are parts of the run state:

    end_plan     the budget, and how the run ends
    members      who takes part, and how the ranks resynchronize after a change
    round_plan   when the next round is due, and what it sends
    write_plan   which rule applies after a script has written to its weights
    timeouts     how long a rank waits for others
"""
