"""How much each rank counts in the mean: by speed, by samples, or equally for each shard."""
