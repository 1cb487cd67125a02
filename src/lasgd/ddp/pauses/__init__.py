"""Gives a program one model, the mean, whenever it pauses to evaluate or save.

model_reads        notices that the program reads its model; start here
frequency          tells an occasional read, which is a pause, from one in most steps
pausing            the training thread's part of a pause: it hands over, waits, and takes the mean
agreement          how the ranks agree on that mean, and pass it on within a machine
constraints        tells a checkpoint load from a mask or a clamp that the program keeps applying
masks_and_bounds   makes the mean meet those
statistics         the buffers that must fit the weights

docs/explanation/pauses.md has the design.
"""
