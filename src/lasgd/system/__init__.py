"""What lasgd needs from its surroundings. No other package asks which system it runs on.

    host                which system this is, and the machine's cores and memory
    signals             sending, receiving and blocking signals, also on Windows
    interrupts          how a process reacts to Ctrl-C and SIGTERM
    process_trees       child processes that end together with their descendants and their parent
    programs            runs a script or a module in this process
    launcher_protocol   the files through which a rank and its launcher inform each other
    files               atomic writes, locks, the cache folder, and private files
    tcp                 reserving ports, blocking new connections, and limiting the sending rate
    timeouts            how long to wait for other ranks and threads
    output              prints untrusted text, as does `escaping_console`
    terminal            the encoding of output, and the quoting of commands
    user_input          environment variables and pasted text, as people make them
    extras              the optional dependencies
    module_hooks        a hook that a model can be copied and pickled with
    replacements        every name of another library that lasgd replaces
    devices             CPUs and the kinds of GPUs
    pinned_memory       host memory for copies from and to a GPU
    torch_distributed   what this build of PyTorch offers of `torch.distributed`
    win32               the calls of the Windows API that the other modules need

Only `devices`, `pinned_memory` and `torch_distributed` import torch.
"""
