"""The GANs of the census whose critic and generator step in turns.

`forward` returns the loss of the critic, or with `trains_critic=False` that of the generator. On
held-out data it returns a distance from the truth, since the losses of a game show no progress.
"""

import torch
from torch import Generator, Tensor, nn
from torch.nn import functional

from census import data
from census.networks import perceptron, sliced_wasserstein


class _Gan(nn.Module):
    """The non-saturating losses of I. Goodfellow et al., arXiv 1406.2661."""

    generator: nn.Module
    critic: nn.Module

    def draw(self, generator: Generator, count: int) -> tuple[Tensor, Tensor]:
        """Returns real samples and generated ones, as the critic sees them."""
        raise NotImplementedError

    def distance(self, real: Tensor, fake: Tensor) -> Tensor:
        raise NotImplementedError

    def forward(
        self, generator: Generator, count: int, is_held_out: bool, trains_critic: bool = True
    ) -> Tensor:
        real, fake = self.draw(generator, count)
        if is_held_out:
            return self.distance(real, fake)
        if not trains_critic:
            return functional.softplus(-self.critic(fake)).mean()
        real_scores, fake_scores = self.critic(torch.cat([real, fake.detach()])).chunk(2)
        return (functional.softplus(-real_scores) + functional.softplus(fake_scores)).mean()


class Manifold(_Gan):
    """Generates points on a curved surface of four dimensions in a space of eight."""

    def __init__(self):
        super().__init__()
        self.generator = perceptron(8, 128, 128, 8)
        self.critic = perceptron(8, 128, 128, 1)
        self.mixing = 0.5 * data.fixed_randn(4, 8)

    def draw(self, generator: Generator, count: int) -> tuple[Tensor, Tensor]:
        real = (torch.randn(count, 4, generator=generator) @ self.mixing + 1).tanh()
        return real, self.generator(torch.randn(count, 8, generator=generator))

    def distance(self, real: Tensor, fake: Tensor) -> Tensor:
        return sliced_wasserstein(real, fake)


class Translation(_Gan):
    """Learns a noisy function only from a critic of pairs, like pix2pix without its L1 loss."""

    WIDTH = 8

    def __init__(self):
        super().__init__()
        self.generator = perceptron(self.WIDTH, 128, 128, self.WIDTH)
        self.critic = perceptron(2 * self.WIDTH, 128, 128, 1)
        self.mixing = 0.4 * data.fixed_randn(self.WIDTH, self.WIDTH)

    def draw(self, generator: Generator, count: int) -> tuple[Tensor, Tensor]:
        inputs, *noises = torch.randn(3, count, self.WIDTH, generator=generator)
        outputs = (inputs @ self.mixing).tanh(), self.generator(inputs)
        if self.training:  # the noise makes the two distributions overlap
            outputs = [each + 0.3 * noise for each, noise in zip(outputs, noises, strict=True)]
        real, fake = (torch.cat([inputs, each], 1) for each in outputs)
        return real, fake

    def distance(self, real: Tensor, fake: Tensor) -> Tensor:
        return (real - fake).norm(dim=1).mean()
