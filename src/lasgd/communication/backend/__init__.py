"""A backend of torch.distributed that uses lasgd's encrypted connections, for `lasgd run`.

    rank_environment   what the launcher tells each rank
    initialization     connects the ranks, and creates each process group and its store
    process_group      the methods that torch.distributed calls, which run in order
    collectives        the algorithms of the collectives

`initialization` and `process_group` can be imported only with a build of PyTorch that has
torch.distributed.
"""
