"""Records a run in a run folder and in experiment trackers."""
