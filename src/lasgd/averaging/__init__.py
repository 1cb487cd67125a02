"""Averages a model in the background. It knows no budget, sampler, leader or checkpoint.

lasgd           the algorithm, as two coroutines; start here
averager        `Averager`, which runs them for one rank; `round_options` has its settings
node_averager   the same for the GPUs of one machine, which `node_group` connects
communicator    the thread that runs the rounds
timetable       when that thread begins a round
reducer         computes the mean of one round over the group
placement       keeps the averages on the GPU or on the host
spare_cores     gives the communicator more threads

interface/      the requests that an algorithm yields, and the status that ranks exchange
agreement/      what all ranks agree on: the pace of the rounds and their wire format
model/          the replica: snapshots, merging a mean, writes by the script, divergence
update_rule/    local hyperparameters and outer momentum
optimizer/      hooks on the user's optimizers
compression/    the codecs, and the choice of a wire format that suits the link
tensors/        a model as one flat vector
"""
