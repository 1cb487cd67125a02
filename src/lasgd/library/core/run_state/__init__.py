"""What all ranks derive from the status table of each round, and therefore agree on.

Start with run_state.py. The other modules are its parts, or read it:

    progress   run_budget, end_plan
    members    run_membership, membership_transition, run_state_schema, timeouts
    rounds     round_pace, round_format, write_plan, averaging_benefit
"""
