"""The status that each rank reports in every round, and the ranks' weights in the mean."""
