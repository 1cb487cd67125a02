"""`--sync`: makes a private folder act like a shared one. See docs/explanation/sync.md.

    listings        what a folder contains
    commits         the history of a folder, and how the changes of several machines are merged
    objects         the hidden store, in which a file's content is named by its digest
    state_file      the stored form of the inventory
    inventory       what a machine remembers about its files and versions
    snapshots       notices when the program's files are at rest, and copies them into the store
    version_choice  the first machine's choice of snapshots that belong to the same step
    fetching        fetches objects from other machines, and serves theirs
    replication     the background thread that does all this during a start
    publishing      makes the folder equal to a version, and alone removes files from it
    reconciliation  the agreement on a version before a start
    shared_folder   the object that the launcher uses

Each of these modules imports only from the modules listed above it.
"""
