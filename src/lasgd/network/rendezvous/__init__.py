"""Groups of ranks. elastic/lighthouse has the rendezvous whose members can change.

group       `RankGroup`, and the `Rendezvous` interface that supplies its transports
torchrun    how the ranks of a static run find each other
broadcast   copies tensors from one member to the others
"""
