"""What `lasgd.attach` adds to the averaging, so that ranks may differ in speed, and come and go.

startup         the steps of `attach`, whose `arguments` it checks
handle          `Averaging`, which the script gets; it passes each call to loop/training_run
run_files       the arguments `run` and `trackers`
launcher_link   reports to `lasgd run --elastic`, and handles its signals

loop/           one rank's run, which owns the `Averager`
progress/       the budget, the members and the samples, as all ranks agree on them
data/           `batches`, `epochs` and the sampler
lighthouse/     decides who the members are
membership/     gives the members the same model after a change
checkpoint/     saving and resuming
recording/      `lasgd.Recorder`
monitoring/     statistics and warnings
"""
