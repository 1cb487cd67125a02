"""What lasgd does around the user's `optimizer.step()`.

step_hooks          the one pair of hooks, and the order of its stages; start here
local_steps         detects the step boundaries, at which the algorithm runs
override            chooses the local hyperparameters of each step
substitution        puts them into the parameter groups, and takes them out again
gradient_monitors   notices clipping and rare gradients, on which those depend
objectives          notices adversarial training, which gets no outer momentum
reversals           notices reversed gradients, which are one sign of that
graphs              notices autograd graphs that could hide it
schedule_free       passes corrections on to the state of a schedule-free optimizer
overwrite_probe     detects optimizers that would discard the averages
inspection          what can be told from an optimizer and its class
"""
