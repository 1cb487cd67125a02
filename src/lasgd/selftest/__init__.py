"""`lasgd selftest`, which checks DDP training on the user's machines and forecasts its speed.

supervision   the process that a launcher starts for each rank; it outlives a crash or a hang
worker        its child process, which runs the checks and the forecast
checks        what must work on every device
forecast      DDP and lasgd on a model of the user's size
scaling       the forecast for more machines, also without any measurement
workload      the synthetic training of both
reporting     the results of a rank, and the text that is printed and saved
"""
