"""The launcher behind `lasgd run` and `lasgd train`: invitations, the lighthouse, and the ranks of one machine."""
