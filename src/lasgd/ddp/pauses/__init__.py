"""Gives a program one model, the mean, whenever it pauses to evaluate or save.

looks        notices that the program looks at its model, and tells pauses from frequent looks
pausing      the training thread's part of a pause: it hands over, waits, and takes the mean
agreement    how the ranks agree on that mean, and pass it on within a machine
constraints  tells a load from a mask or a clamp that the program keeps applying
statistics   the buffers that must fit the weights

docs/explanation/pauses.md has the design.
"""
