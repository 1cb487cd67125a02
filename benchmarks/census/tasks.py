"""Small training tasks of different kinds, each with its usual optimizer and schedule.

Only `DEVELOPMENT` may be used to choose a rule or a constant. `HELD_OUT` was set aside before the
rule was chosen. The texts are Python's help topics, so losses differ between versions of Python.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor, nn, optim

from census import games, networks

Optimizers = Callable[[nn.Module, float], list[optim.Optimizer]]
"""Maps a model and the peak learning rate to the model's optimizers."""


def cosine(progress: float) -> float:
    return min(1, 0.02 + 20 * progress) * (1 + math.cos(math.pi * progress)) / 2


def triangle(progress: float) -> float:
    return min(0.02 + progress / 0.25, (1 - progress) / 0.75)


def polynomial(progress: float) -> float:
    return (1 - progress) ** 0.9


def drops(progress: float) -> float:
    return 0.1 ** ((progress > 0.5) + (progress > 0.8))


def constant(progress: float) -> float:
    return 1.0


@dataclass(frozen=True)
class Task:
    """A model with its data, its optimizers and its schedule."""

    model: Callable[[], nn.Module]
    optimizers: Optimizers
    lr: float
    """The best peak learning rate of DDP, within a factor of two, with the first seed."""
    batch_size: int
    """The samples per step of all ranks together."""
    steps: int = 400
    schedule: Callable[[float], float] = cosine
    max_gradient_norm: float | None = None
    depends_on_split: bool = False
    """Whether DDP's gradient depends on how ranks divide the batch, as it does with BatchNorm."""
    held_out_batch_size: int = 2000
    alternates: bool = False
    """Whether the model is a GAN of games.py, whose two optimizers each have a backward pass."""

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        """Returns the loss on a fixed sample of held-out data, or infinity instead of NaN."""
        generator = torch.Generator().manual_seed(1)
        model.eval()
        losses = [model(generator, self.held_out_batch_size, True) for _ in range(8)]
        return float(torch.stack(losses).mean().nan_to_num(math.inf, math.inf))


class Lion(optim.Optimizer):
    """X. Chen et al., arXiv 2302.06675. It stands for the classes whose family a user names."""

    lasgd_family = "lion"

    def __init__(self, parameters: Iterable[Tensor], lr: float):
        super().__init__(parameters, {"lr": lr, "betas": (0.9, 0.99), "weight_decay": 0.3})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            weights = group["params"]
            gradients = [weight.grad for weight in weights]
            for weight in weights:
                if not self.state[weight]:
                    self.state[weight]["exp_avg"] = torch.zeros_like(weight)
            moments = [self.state[weight]["exp_avg"] for weight in weights]
            signs = torch._foreach_sign(torch._foreach_lerp(moments, gradients, 1 - beta1))
            torch._foreach_mul_(weights, 1 - group["lr"] * group["weight_decay"])
            torch._foreach_sub_(weights, signs, alpha=group["lr"])
            torch._foreach_lerp_(moments, gradients, 1 - beta2)


def single(kind: Callable[..., optim.Optimizer], **options: object) -> Optimizers:
    """Returns a factory of one optimizer for all parameters."""
    return lambda model, lr: [kind(model.parameters(), lr=lr, **options)]


def split_hidden_matrices(model: nn.Module) -> tuple[list[Tensor], list[Tensor]]:
    """Returns the parameters for Muon, and all others."""
    matrices = []
    others = []
    for name, parameter in model.named_parameters():
        is_hidden_matrix = name.startswith("blocks") and parameter.ndim == 2
        (matrices if is_hidden_matrix else others).append(parameter)
    return matrices, others


def _muon_with_adamw(model: nn.Module, lr: float) -> list[optim.Optimizer]:
    matrices, others = split_hidden_matrices(model)
    muon = optim.Muon(matrices, lr, adjust_lr_fn="match_rms_adamw")
    return [muon, optim.AdamW(others, lr, weight_decay=0.1, fused=True)]


def critic_and_generator(
    kind: Callable[..., optim.Optimizer], generator_share: float, **options: object
) -> Optimizers:
    """Returns a factory of a GAN's optimizers. The generator has a share of the critic's rate."""
    return lambda model, lr: [
        kind(model.critic.parameters(), lr=lr, **options),
        kind(model.generator.parameters(), lr=generator_share * lr, **options),
    ]


def _nesterov(momentum: float, weight_decay: float) -> Optimizers:
    return single(
        optim.SGD, momentum=momentum, nesterov=True, weight_decay=weight_decay, fused=True
    )


_ADAM = single(optim.Adam, fused=True)
_ADAMW = single(optim.AdamW, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
_SGD = single(optim.SGD, fused=True)

_GPT = Task(networks.Gpt, _ADAMW, 0.006, 32, 500, max_gradient_norm=1.0, held_out_batch_size=250)
_CLUSTERS = Task(networks.Clusters, _nesterov(0.9, 3e-5), 0.3, 128, 1500, polynomial)

DEVELOPMENT = {
    "gpt": _GPT,
    "gpt_lion": replace(_GPT, optimizers=single(Lion), lr=0.002),
    "lstm_clipped": Task(networks.Lstm, _SGD, 15, 32, 500, drops, 0.25, held_out_batch_size=250),
    "conv": Task(
        networks.Convolutional,
        _nesterov(0.9, 5e-4),
        lr=0.3,
        batch_size=128,
        steps=500,
        schedule=triangle,
        depends_on_split=True,
        held_out_batch_size=500,
    ),
    "clusters": _CLUSTERS,
    "clusters_099": replace(_CLUSTERS, optimizers=_nesterov(0.99, 3e-5), lr=0.02),
    "flow": Task(networks.Flow, _ADAM, 0.004, 256, 500, constant, max_gradient_norm=1.0),
    "ratings": Task(networks.Ratings, _ADAM, 0.03, 512, 500),
    "gan": Task(networks.Gan, single(optim.Adam, betas=(0.5, 0.999), fused=True), 0.004, 128, 600),
    "gan_rmsprop": Task(
        games.Manifold,
        critic_and_generator(optim.RMSprop, 0.1, foreach=True),
        lr=0.004,
        batch_size=128,
        alternates=True,
    ),
    "gan_adam": Task(
        games.Translation,
        critic_and_generator(optim.Adam, 0.03, fused=True),
        lr=0.008,
        batch_size=128,
        alternates=True,
    ),
    "muon": Task(networks.Ngram, _muon_with_adamw, 0.02, 256),
    "bf16": Task(partial(networks.Ngram, torch.bfloat16), _ADAMW, 0.02, 256),
    "experts": Task(networks.Experts, _ADAMW, 0.04, 128),
}
HELD_OUT = {
    "contrastive": Task(
        networks.Contrastive, _ADAMW, 0.008, 512, depends_on_split=True, held_out_batch_size=256
    ),
    "fine_tuning": Task(networks.FineTuning, single(optim.SGD, momentum=0.9), 0.2, 128, 200),
    "autoencoder": Task(networks.Autoencoder, single(optim.RMSprop, foreach=True), 0.004, 128),
    "clicks": Task(
        networks.Clicks, single(optim.Adagrad, fused=True), 0.05, 256, schedule=constant
    ),
    "regression": Task(networks.Regression, _SGD, 100, 64, schedule=polynomial),
    "denoising": Task(
        networks.Sequences,
        single(optim.SGD, momentum=0.9, weight_decay=1e-4, fused=True),
        lr=0.05,
        batch_size=32,
        max_gradient_norm=1.0,
        held_out_batch_size=500,
    ),
}
TASKS = DEVELOPMENT | HELD_OUT

SPECIAL = {
    "rare_head": Task(networks.RareHead, _ADAMW, 0.02, 128, depends_on_split=True),
    "bf16_small_steps": replace(DEVELOPMENT["bf16"], lr=0.0003),
}
"""Further tasks for the ablation, each of which exercises one special case of the rule."""
