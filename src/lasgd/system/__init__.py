"""Everything that differs between Linux, macOS and Windows.

No other module asks which system it runs on. These modules import nothing else of lasgd, and they
do not import torch. docs/design/0055-operating-systems.md explains the design.

    host            which system this is, and the machine's cores and memory
    signals         sending, receiving and blocking signals, also on Windows
    process_trees   child processes that end together with their descendants and their parent
    files           renames, locks, the cache folder, and files that only the user can read
    tcp             reserving ports, blocking new connections, and limiting the sending rate
    terminal        the encoding of output, and the quoting of commands
    win32           the calls of the Windows API that the other modules need
"""
