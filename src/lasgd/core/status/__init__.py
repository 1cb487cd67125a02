"""What each rank reports in every round, and the weights in the mean that follow from it."""
