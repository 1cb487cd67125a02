"""A backend of torch.distributed that uses lasgd's encrypted connections, for `lasgd run`.

    launch           what the launcher tells each rank
    initialization   connects the ranks, and creates each process group
    process_group    the methods that torch.distributed calls
    work             runs them in order, and in the background if they are asynchronous
    collectives      their algorithms
    operation        the messages of one collective
    store            the store of the process groups

All modules but the first need a build of PyTorch with torch.distributed.
"""
