"""The ranks of a run, and what they tell each other.

handshake    compares the ranks, and times their link
cluster      connects their machines
grid         the rows and columns of a sharded model
reports      the status that each node sends at every pass
lockstep     exchanges those, and ends the run if a rank is lost or decides differently
call_log     counts the program's collectives for that
link_share   leaves room on the link for those collectives
"""
