"""Small regression tasks, each with a kind of model or optimizer that needs special care in
`lasgd.attach`.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

BATCH = 32


@dataclass(frozen=True)
class Task:
    """A model, its optimizers and its data.

    The seed determines the initial weights and the target.
    """

    model: nn.Module
    optimizers: list[Optimizer]
    steps: int
    """The number of steps per rank."""
    loss: Callable[[nn.Module, torch.Generator], Tensor]
    """Draws a batch and returns its loss under the given model."""
    error: Callable[[], float]
    """Returns the model's error, where lower is better."""

    def step(self) -> None:
        """Steps all optimizers and clears the gradients."""
        for optimizer in self.optimizers:
            optimizer.step()
            optimizer.zero_grad()


class MasterCopySGD(Optimizer):
    """SGD on a private float32 copy of the parameters, as some mixed-precision optimizers keep."""

    def __init__(self, parameters: Iterable[Tensor], lr: float):
        super().__init__(parameters, {"lr": lr})
        self._masters = {p: p.detach().float().clone() for p in self.param_groups[0]["params"]}

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Updates the copy, and overwrites the parameters with it."""
        for parameter, master in self._masters.items():
            if parameter.grad is not None:
                parameter.copy_(master.sub_(parameter.grad, alpha=self.param_groups[0]["lr"]))


def bfloat16(seed: int) -> Task:
    """Fine-tunes bfloat16 weights with steps so small that most of them round to nothing."""
    torch.manual_seed(seed)
    model = nn.Linear(64, 64, bias=False, dtype=torch.bfloat16)
    start = nn.init.normal_(model.weight, std=0.02).detach().float()
    target = start + torch.randn_like(start) / 500

    def loss(call: nn.Module, generator: torch.Generator) -> Tensor:
        x = torch.randn(BATCH, 64, generator=generator)
        return nn.functional.mse_loss(call(x.bfloat16()).float(), x @ target.T, reduction="sum")

    def error() -> float:
        return (
            float(torch.dist(model.weight.detach().float(), target) / torch.dist(start, target))
            ** 2
        )

    return Task(
        model, [torch.optim.AdamW(model.parameters(), 2e-5, weight_decay=0)], 500, loss, error
    )


class _Heads(nn.ModuleList):
    def forward(self, x: Tensor, head: int, is_dense: bool) -> Tensor:
        if is_dense:
            return torch.stack([each(x) for each in self])[head]
        return self[head](x)


def rare_head(seed: int, make_optimizer: Callable[..., Optimizer], is_dense: bool = False) -> Task:
    """Trains one of four heads per batch, the last in 2% of them.

    If `is_dense`, the others get zero gradients.
    """
    torch.manual_seed(seed)
    model = _Heads(nn.Linear(32, 32, bias=False) for _ in range(4))
    targets = torch.randn(4, 32, 32) / 6

    def loss(call: nn.Module, generator: torch.Generator) -> Tensor:
        draw = float(torch.rand((), generator=generator))
        head = 3 if draw >= 0.98 else int(draw / 0.98 * 3)
        x, noise = torch.randn(2, BATCH, 32, generator=generator)
        return nn.functional.mse_loss(call(x, head, is_dense), x @ targets[head].T + noise / 10)

    def error() -> float:
        return float(torch.dist(model.get_parameter("3.weight").detach(), targets[3])) ** 2 / 32

    return Task(model, [make_optimizer(model.parameters())], 1200, loss, error)


def perceptron(seed: int, make_optimizers: Callable[[list[nn.Parameter]], list[Optimizer]]) -> Task:
    """Fits a perceptron with two hidden layers to a random one."""
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 8)
    )
    first, second = torch.randn(16, 24) / 2, torch.randn(24, 8) / 4

    def loss(call: nn.Module, generator: torch.Generator, size: int = BATCH) -> Tensor:
        x = torch.randn(size, 16, generator=generator)
        return nn.functional.mse_loss(call(x), torch.tanh(x @ first) @ second)

    def error() -> float:
        return loss(model, torch.Generator().manual_seed(0), 4000).item()

    return Task(model, make_optimizers(list(model.parameters())), 600, loss, error)


def _muon_with_adamw(parameters: list[nn.Parameter]) -> list[Optimizer]:
    matrices, vectors = ([p for p in parameters if p.ndim == ndim] for ndim in (2, 1))
    return [torch.optim.Muon(matrices, 3e-3), torch.optim.AdamW(vectors, 1e-3)]


TASKS: dict[str, Callable[[int], Task]] = {
    "bfloat16 parameters, AdamW": bfloat16,
    "rare head, SGD": lambda seed: rare_head(seed, lambda p: torch.optim.SGD(p, 0.2, 0.9)),
    "rare head, AdamW": lambda seed: rare_head(seed, lambda p: torch.optim.AdamW(p, 5e-3)),
    "rare head with zero gradients, AdamW": lambda seed: rare_head(
        seed, lambda p: torch.optim.AdamW(p, 5e-3), True
    ),
    "perceptron, AdamW": lambda seed: perceptron(seed, lambda p: [torch.optim.AdamW(p, 1e-3)]),
    "perceptron, Muon with AdamW": lambda seed: perceptron(seed, _muon_with_adamw),
}
