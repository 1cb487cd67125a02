"""The phases of a run (`phase`), and the interface of its threads and monitors (`component`)."""
