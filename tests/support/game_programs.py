"""Programs with two optimizers: `game_programs.py NAME` runs the function NAME.

They use the data and the simulated link of ddp_programs.py, and report the outer momenta.
"""

import sys
import time

import torch
from torch import nn
from torch.nn.functional import cross_entropy, softplus
from torch.nn.parallel import DistributedDataParallel

import ddp_programs
from ddp_programs import STEP_S, batch, mlp
from lasgd.averaging.optimizer.override import HyperparameterOverride

STEPS = 12
MOMENTA = []
"""Each outer momentum that a round has asked for."""


def record_momentum(override, parameter, read=HyperparameterOverride.outer_momentum_of):
    MOMENTA.append(read(override, parameter))
    return MOMENTA[-1]


def momenta_of(iteration):
    """Returns the outer momenta of the rounds during the second half of the iterations."""
    HyperparameterOverride.outer_momentum_of = record_momentum
    for step in range(2 * STEPS):
        if step == STEPS:
            MOMENTA.clear()
        time.sleep(STEP_S)
        iteration()
    deadline_s = time.monotonic() + 60
    while not MOMENTA and time.monotonic() < deadline_s:  # rounds continue in the background
        time.sleep(STEP_S)
    return {"momenta": sorted(set(MOMENTA))}


def rmsprop(module):
    return torch.optim.RMSprop(module.parameters(), 1e-4)


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def critic_loss(generator, critic):
    with torch.no_grad():
        fake = generator(batch()[0])
    real_scores, fake_scores = critic(torch.cat([batch()[0], fake])).chunk(2)
    return (softplus(-real_scores) + softplus(fake_scores)).mean()


def generator_loss(generator, critic):
    return softplus(-critic(generator(batch()[0]))).mean()


def alternate(generator, critic):
    of_generator, of_critic = rmsprop(generator), rmsprop(critic)

    def iteration():
        for _ in range(2):
            descend(of_critic, critic_loss(generator, critic))
        descend(of_generator, generator_loss(generator, critic))

    return momenta_of(iteration)


def two_wrappers():
    return alternate(DistributedDataParallel(mlp(24)), DistributedDataParallel(mlp(1)))


class Gan(nn.ModuleList):
    def forward(self, loss):
        return loss(*self)


def one_wrapper_with_toggling():
    """Like Lightning, it freezes the other network, and computes each gradient in a closure."""
    networks = Gan([mlp(24), mlp(1)])
    model = DistributedDataParallel(networks, find_unused_parameters=True)
    optimizers = list(map(rmsprop, networks))

    def iteration():
        for index, loss in enumerate([generator_loss, critic_loss]):
            networks[1 - index].requires_grad_(False)
            optimizers[index].zero_grad()
            optimizers[index].step(lambda loss=loss: model(loss).backward())
            networks[1 - index].requires_grad_(True)

    return momenta_of(iteration)


def fsdp():
    from sharded_programs import shard

    return alternate(shard(mlp(24)), shard(mlp(1)))


def two_zero_engines():
    from sharded_programs import import_deepspeed

    config = {
        "train_micro_batch_size_per_gpu": 48,
        "zero_optimization": {"stage": 1},
        "zero_allow_untested_optimizer": True,
    }
    generator, critic = (
        import_deepspeed().initialize(model=each, optimizer=rmsprop(each), config=config)[0]
        for each in (mlp(24), mlp(1))
    )

    def iteration():
        critic.backward(critic_loss(generator, critic))
        critic.step()
        critic.requires_grad_(False)
        generator.backward(generator_loss(generator, critic.module))
        generator.step()
        critic.requires_grad_(True)

    return momenta_of(iteration)


def one_objective():
    model = DistributedDataParallel(mlp())
    optimizers = [rmsprop(model.module[:2]), rmsprop(model.module[2:])]

    def iteration():
        x, y = batch()
        cross_entropy(model(x), y).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()

    return momenta_of(iteration)


if __name__ == "__main__":
    ddp_programs.main(globals()[sys.argv[1]])
