"""A backend of torch.distributed that uses lasgd's encrypted connections, for `lasgd run`.

    rank_environment   what the launcher tells each rank
    initialization     connects the ranks, and creates each process group and its store
    process_group      the methods that torch.distributed calls, which run in order
    collectives        the algorithms of those methods

All modules but the first need a build of PyTorch with torch.distributed.
"""
