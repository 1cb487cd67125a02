"""The models of the census. `forward(generator, count, is_held_out)` returns a batch's loss."""

import functools
import itertools

import torch
from torch import Generator, Tensor, nn
from torch.nn import functional

from census import data


def perceptron(*widths: int, activation: type[nn.Module] = nn.ReLU) -> nn.Sequential:
    layers: list[nn.Module] = []
    for inputs, outputs in itertools.pairwise(widths):
        layers += [nn.Linear(inputs, outputs), activation()]
    return nn.Sequential(*layers[:-1])


def sliced_wasserstein(real: Tensor, fake: Tensor) -> Tensor:
    """Returns the mean Wasserstein distance of two samples along 64 fixed directions."""
    directions = functional.normalize(data.fixed_randn(real.shape[1], 64), dim=0)
    quantiles = [(each @ directions).sort(0).values for each in (real, fake)]
    return functional.l1_loss(*quantiles)


def _table(rows: int, width: int) -> nn.Embedding:
    table = nn.Embedding(rows, width)
    nn.init.normal_(table.weight, std=0.1)
    return table


def _next_character_loss(logits: Tensor, rows: Tensor) -> Tensor:
    return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


# Text


class _Block(nn.Module):
    def __init__(self, width: int):
        super().__init__()
        self.attention = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.projection = nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), *perceptron(width, 4 * width, width))

    def forward(self, x: Tensor) -> Tensor:
        heads = self.attention(x).unflatten(2, (3, 2, -1))  # (B, T, 3, H, C)
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Gpt(nn.Module):
    """A causal transformer with two layers."""

    def __init__(self, width: int = 48):
        super().__init__()
        self.tokens = _table(data.ALPHABET, width)
        self.positions = _table(data.CONTEXT, width)
        self.blocks = nn.Sequential(_Block(width), _Block(width))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, data.ALPHABET))

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        rows = data.text(generator, count, is_held_out)
        x = self.tokens(rows[:, :-1]) + self.positions.weight
        return _next_character_loss(self.head(self.blocks(x)), rows)


class Lstm(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(data.ALPHABET, 32)
        self.lstm = nn.LSTM(32, 96, batch_first=True)
        self.head = nn.Linear(96, data.ALPHABET)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        rows = data.text(generator, count, is_held_out)
        states, _ = self.lstm(self.tokens(rows[:, :-1]))
        return _next_character_loss(self.head(states), rows)


class Ngram(nn.Module):
    """A perceptron that predicts a character from the six before it."""

    LENGTH = 6

    def __init__(self, dtype: torch.dtype = torch.float32):
        super().__init__()
        self.tokens = nn.Embedding(data.ALPHABET, 16)
        self.blocks = perceptron(16 * self.LENGTH, 128, 128, activation=nn.GELU)
        self.head = nn.Sequential(nn.GELU(), nn.Linear(128, data.ALPHABET))
        self.to(dtype)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        rows = data.text(generator, count, is_held_out)
        begin = torch.randint(data.CONTEXT - self.LENGTH, (count, 1), generator=generator)
        window = rows.gather(1, begin + torch.arange(self.LENGTH + 1))
        logits = self.head(self.blocks(self.tokens(window[:, :-1]).flatten(1)))
        return functional.cross_entropy(logits.float(), window[:, -1])


# Images


class Convolutional(nn.Module):
    """Four convolutions with BatchNorm."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential()
        for inputs, outputs, stride in ((3, 16, 2), (16, 32, 1), (32, 48, 2), (48, 64, 2)):
            self.body.append(nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False))
            self.body.extend([nn.BatchNorm2d(outputs), nn.ReLU()])
        self.head = nn.Linear(64, 10)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        pixels, labels = data.images(generator, count, is_held_out)
        return functional.cross_entropy(self.head(self.body(pixels).mean((2, 3))), labels)


class Flow(nn.Module):
    """Flow matching on thumbnails."""

    def __init__(self):
        super().__init__()
        self.body = perceptron(49, 160, 160, 160, 48, activation=nn.SiLU)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        target = data.thumbnails(generator, count, is_held_out)
        noise = torch.randn(target.shape, generator=generator)
        time = torch.rand(count, 1, generator=generator)
        inputs = torch.cat([noise.lerp(target, time), 4 * time - 2], 1)
        return functional.mse_loss(self.body(inputs), target - noise)


class Gan(nn.Module):
    """A GAN for thumbnails. Its held-out loss is a sliced Wasserstein distance."""

    def __init__(self):
        super().__init__()
        self.generator = perceptron(32, 128, 128, 48, activation=nn.LeakyReLU)
        self.critic = perceptron(48, 128, 128, 1, activation=nn.LeakyReLU)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        real = data.thumbnails(generator, count, is_held_out)
        fake = self.generator(torch.randn(count, 32, generator=generator))
        if is_held_out:
            return sliced_wasserstein(real, fake)
        real_scores, fake_scores = self.critic(torch.cat([real, fake.detach()])).chunk(2)
        critic_loss = functional.softplus(-real_scores) + functional.softplus(fake_scores)
        # Both networks step at once, so the generator's loss must not reach the critic's weights.
        frozen = {name: weight.detach() for name, weight in self.critic.named_parameters()}
        scores = torch.func.functional_call(self.critic, frozen, fake)
        return (critic_loss + functional.softplus(-scores)).mean()


class Autoencoder(nn.Module):
    """A variational autoencoder for images of 8 x 8 pixels."""

    def __init__(self):
        super().__init__()
        self.encoder = perceptron(192, 96, 2 * 24)
        self.decoder = perceptron(24, 96, 192)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        pixels = data.thumbnails(generator, count, is_held_out, size=8)
        mean, log_variance = self.encoder(pixels).chunk(2, 1)
        noise = torch.randn(mean.shape, generator=generator)
        decoded = self.decoder(mean + noise * (log_variance / 2).exp())
        divergence = (mean.square() + log_variance.exp() - log_variance - 1).sum(1).mean() / 2
        return functional.mse_loss(decoded, pixels) + divergence / 1000


class Contrastive(nn.Module):
    """Two towers match the upper half of an image with its lower half, within a rank's batch."""

    def __init__(self):
        super().__init__()
        self.towers = nn.ModuleList(perceptron(96, 128, 48) for _ in range(2))

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        pixels = data.thumbnails(generator, count, is_held_out, size=8).view(count, 3, 2, 32)
        upper = functional.normalize(self.towers[0](pixels[:, :, 0].flatten(1)))
        lower = functional.normalize(self.towers[1](pixels[:, :, 1].flatten(1)))
        return functional.cross_entropy(10 * upper @ lower.T, torch.arange(count))


# Synthetic data


class Clusters(nn.Module):
    """A perceptron for ten classes, each of which consists of twenty clusters."""

    def __init__(self):
        super().__init__()
        self.body = perceptron(32, 256, 256, 10)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        points, indices = data.clusters(generator, count)
        return functional.cross_entropy(self.body(points), indices % 10)


@functools.cache
def _pretrained_weights() -> dict[str, Tensor]:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = Clusters()
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    generator = Generator().manual_seed(0)
    for _ in range(600):
        optimizer.zero_grad()
        model(generator, 128, False).backward()
        optimizer.step()
    return model.body[:-1].state_dict()


class FineTuning(nn.Module):
    """A trained `Clusters` gets a new head, and learns other classes of the same points."""

    def __init__(self):
        super().__init__()
        self.body = perceptron(32, 256, 256, 23)
        self.body[:-1].load_state_dict(_pretrained_weights())

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        points, indices = data.clusters(generator, count)
        return functional.cross_entropy(self.body(points), indices % 23)


class Experts(nn.Module):
    """A mixture of four experts, of which a learned router picks one for each sample."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(32, 4)
        self.first = nn.Parameter(torch.randn(4, 32, 192) / 10)
        self.second = nn.Parameter(torch.randn(4, 192, 20) / 24)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        points, indices = data.clusters(generator, count, seed=1)
        probabilities = self.router(points).softmax(1)
        gates, chosen = probabilities.max(1)
        outputs = (points @ self.first).relu() @ self.second  # (experts, count, classes)
        logits = gates[:, None] * outputs[chosen, torch.arange(count)]
        loss = functional.cross_entropy(logits, indices % 20)
        if is_held_out:
            return loss
        return loss + 0.04 * probabilities.mean(0)[chosen].mean()  # which balances the load


class RareHead(nn.Module):
    """A shared layer with two heads. One of them has a gradient in only one batch of twenty."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(*perceptron(32, 192, 160), nn.ReLU())
        self.heads = nn.ModuleList(nn.Linear(160, 10) for _ in range(2))

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        points, indices = data.clusters(generator, count)
        is_rare = is_held_out or bool(torch.rand((), generator=generator) < 0.05)
        labels = (indices + 3 * is_rare) % 10
        return functional.cross_entropy(self.heads[is_rare](self.body(points)), labels)


class Ratings(nn.Module):
    """Matrix factorization, with a few frequent users and items and many rare ones."""

    ROWS = 1600

    def __init__(self):
        super().__init__()
        self.users = _table(self.ROWS, 16)
        self.items = _table(self.ROWS, 16)
        self.tastes = 0.7 * data.fixed_randn(2, self.ROWS, 4)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        users, items = (self.ROWS * torch.rand(2, count, generator=generator) ** 3).long()
        ratings = (self.tastes[0, users] * self.tastes[1, items]).sum(1)
        ratings += 0.3 * torch.randn(count, generator=generator)
        return functional.mse_loss((self.users(users) * self.items(items)).sum(1), ratings)


class Clicks(nn.Module):
    """Predicts clicks from eight categorical features, with embeddings and a perceptron."""

    FIELDS = 8
    VALUES = 500

    def __init__(self):
        super().__init__()
        self.table = _table(self.FIELDS * self.VALUES, 8)
        self.body = perceptron(8 * self.FIELDS, 64, 1)
        self.effects = data.fixed_randn(self.FIELDS * self.VALUES)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        values = self.VALUES * torch.rand(count, self.FIELDS, generator=generator) ** 2
        rows = values.long() + self.VALUES * torch.arange(self.FIELDS)
        clicks = torch.bernoulli(self.effects[rows].sum(1).sigmoid(), generator=generator)
        logits = self.body(self.table(rows).flatten(1)).squeeze(1)
        return functional.binary_cross_entropy_with_logits(logits, clicks)


class Regression(nn.Module):
    """Linear regression on features whose variances follow a power law."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(256, 128)
        self.scales = torch.arange(1, 257) ** -0.5
        self.truth = data.fixed_randn(256, 128)

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        inputs = self.scales * torch.randn(count, 256, generator=generator)
        targets = inputs @ self.truth + 0.5 * torch.randn(count, 1, generator=generator)
        return functional.mse_loss(self.linear(inputs), targets)


class Sequences(nn.Module):
    """Dilated convolutions with GroupNorm learn to denoise a sum of two sines."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential()
        for inputs, dilation in ((1, 1), (64, 2), (64, 4), (64, 1)):
            self.body.append(nn.Conv1d(inputs, 64, 3, padding=dilation, dilation=dilation))
            self.body.extend([nn.GroupNorm(4, 64), nn.ReLU()])
        self.body.append(nn.Conv1d(64, 1, 1))

    def forward(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        frequencies, phases = torch.rand(2, count, 2, 1, generator=generator)
        clean = (2 * frequencies * torch.arange(16) + 7 * phases).sin().sum(1, keepdim=True)
        noisy = clean + 0.3 * torch.randn(clean.shape, generator=generator)
        return functional.mse_loss(self.body(noisy), clean)
