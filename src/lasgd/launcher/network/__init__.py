"""The port of the first machine, the invitation to it, and the diagnosis of failed connections."""
