"""The role of a rank, which is alone or one of the synchronous ranks of a multi-GPU node.

                local rank 0   local rank 1
    node 0      rank 0         rank 1          a row trains with DDP
    node 1      rank 2

A node takes part in the run as one member. `wait_role` (role_selection.py) chooses one of three
roles when `attach` is called, and all other code uses the interface in role.py:

    Role            is alone, and averages its own model
    NodeLeader      local rank 0, which averages the whole model of its node
    NodeFollower    takes no part in rounds, and copies the results of its leader

Each role has a `LoopSync`, which makes the ranks of a node act at the same optimizer step. See
docs/design/0029-elastic-nodes.md.

    role             `Role` and `LoopSync`, with the behavior of a rank that is alone
    role_selection   `NodeLeader`, `NodeFollower` and `wait_role`
    step_sync        the status exchange between the ranks of a node
    local_group      the connection between the ranks of a node
    weight_copies    copies weights from a node's leader to its followers
"""
