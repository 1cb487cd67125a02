"""A backend of torch.distributed that uses lasgd's encrypted connections, for `lasgd run`.

    rank_environment   what the launcher tells each rank
    initialization     connects the ranks, and creates each process group and its store
    functions          replaces the functions of torch.distributed that would bypass the backend
    process_group      the methods that torch.distributed calls
    work               the handles of the collectives, which run in order
    collectives        the algorithms of the collectives

`initialization`, `functions`, `process_group` and `work` can be imported only with a build of
PyTorch that has torch.distributed.
"""
