"""Programs that evaluate or save: `pause_programs.py NAME` runs the function NAME.

They use the data and the link of ddp_programs.py. WRAPPER is ddp, fsdp, zero1, zero2 or zero3.
"""

import contextlib
import copy
import gc
import io
import os
import random
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune

import ddp_programs
import lasgd
from ddp_programs import RANK, Training, batch, mlp
from lasgd.ddp.pauses import agreement
from lasgd.network.rendezvous.broadcast import digest
from lasgd.system.torch_distributed import local_tensor
from sharded_programs import import_deepspeed, loss_of, shard, zero_config, zero_engine

WRAPPER = os.environ.get("WRAPPER", "ddp")
HELD_OUT = batch(2000, torch.Generator().manual_seed(1))


class Program:
    """Trains at a constant rate, at which the replicas stay apart."""

    def __init__(self, module=None, lr=0.005):
        self.module = module or mlp()
        self.dtype = torch.bfloat16 if "BF16" in os.environ else torch.float32
        if WRAPPER.startswith("zero"):
            import_deepspeed()
            settings = {"bf16": {"enabled": "BF16" in os.environ}}
            self.model = zero_engine(zero_config(int(WRAPPER[-1]), settings), self.module, 10**6)
            return
        wrap = shard if WRAPPER == "fsdp" else DistributedDataParallel
        self.model = wrap(self.module.to(self.dtype))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr)

    def train(self, steps, after_step=lambda: None):
        self.model.train()
        for _ in range(steps):
            loss = loss_of(self.model, self.dtype)
            if WRAPPER.startswith("zero"):
                self.model.backward(loss)
                self.model.step()
            else:
                self.optimizer.zero_grad()
                loss.backward()
                self.optimizer.step()
            after_step()
        return self

    def evaluate(self, model=None):
        with torch.no_grad():
            return cross_entropy(
                (model or self.module)(HELD_OUT[0].to(self.dtype)), HELD_OUT[1]
            ).item()

    def saved(self):
        """Returns a plain model with the weights that a checkpoint would have."""
        gathered = contextlib.nullcontext()
        if WRAPPER == "zero3":
            gathered = import_deepspeed().zero.GatheredParameters(list(self.module.parameters()))
        with gathered:
            state = {
                name: each.full_tensor() if isinstance(each, DTensor) else each.clone()
                for name, each in self.module.state_dict().items()
            }
        model = mlp().to(self.dtype)
        model.load_state_dict(state)
        return model


def counts():
    stats = lasgd.stats()
    return {
        "averaged": stats.get("lasgd/averaged_steps", 0),
        "pauses": stats.get("lasgd/pauses", 0),
    }


def fingerprint(tensors):
    return digest(torch.cat([each.detach().flatten().float() for each in tensors]))


def passes_without_steps():
    program = Program().train(30)
    seen = [program.evaluate()]
    for _ in range(2):
        loss_of(program.model, program.dtype).backward()
    seen.append(program.evaluate())
    seen.append(program.train(5).evaluate())
    return {"seen": seen, **counts()}


def validates_with_gradients():
    program = Program()
    model = program.module if "IS_INNER" in os.environ else program.model
    seen = []
    for _ in range(3):
        program.train(20)
        seen.append(cross_entropy(model(HELD_OUT[0]), HELD_OUT[1]).item())
    return {"seen": seen, "saved": program.evaluate(program.saved()), **counts()}


def stops_training_a_layer():
    program = Program()
    first, *others = program.optimizer.param_groups[0]["params"]
    program.optimizer = torch.optim.AdamW([{"params": [first]}, {"params": others}], 0.005)
    before = program.train(40).saved()
    program.optimizer.param_groups[0]["lr"] = 0.0
    after = program.train(40).saved()
    pairs = zip(before.parameters(), after.parameters(), strict=True)
    return {"changes": [(old - new).abs().max().item() for old, new in pairs], **counts()}


def every_kind_of_look():
    program = Program()
    seen = {}
    program.train(30).model.eval()
    seen["eval"] = program.evaluate(program.model)
    seen["forward"] = program.train(10).evaluate()
    seen["saved"] = program.evaluate(program.train(10).saved())
    seen["after saving"] = program.evaluate()
    # A forward pass in every step leaves gathered weights behind.
    seen["among frequent looks"] = program.train(20, program.evaluate).evaluate()
    if WRAPPER == "ddp":
        seen["copy"] = program.evaluate(copy.deepcopy(program.train(10).model).module)
        file = io.BytesIO()
        torch.save(program.train(10).module, file)
        assert b"lasgd" not in file.getvalue()
        seen["pickle"] = program.evaluate(
            torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        )
        # PyTorch 2.16 has dropped the public name `torch.jit.script`.
        seen["script"] = program.evaluate(torch.jit._script.script(program.train(10).module))
        seen["parameters"] = fingerprint(program.train(10).model.parameters())
        program.train(10)
        with torch.inference_mode():
            seen["child"] = program.module[0](HELD_OUT[0].to(program.dtype)).sum().item()
        program.train(2)
    return {"seen": seen} | counts()


def each_rank_alone():
    """One rank after the other saves, while the others wait or go on, and then all do."""
    agreement.IDLE_S = 0.2
    program = Program()
    losses = []
    turns = 2 * dist.get_world_size()
    for turn in range(turns + 1):
        program.train(12)  # from one line, since the first pass from another would pause
        if turn < turns and turn % dist.get_world_size() == RANK:
            time.sleep(0.7)  # until the rounds rest
            losses.append(program.evaluate(program.saved()))
        if turn < dist.get_world_size():
            dist.barrier()
    time.sleep(1.5 * (RANK == 1))  # the others step on meanwhile
    late = program.evaluate(program.saved())
    return {"alone": losses, "late": late, "loss": program.train(12).evaluate()} | counts()


def saves_after_the_others_have_ended():
    program = Program().train(40)
    if int(os.environ["SAVER"]) == RANK:
        time.sleep(5)
        return {"loss": program.evaluate(program.saved())}
    return {"loss": program.evaluate() if RANK == 3 else None}


def returns_the_module():
    module = Program().train(40).module
    gc.collect()
    pauses = counts()["pauses"]
    return {"digest": fingerprint(module.parameters()), "pauses in finalizers": pauses}


def trains_on_other_threads():
    """Each epoch has a thread of its own, and the main thread builds and saves the model."""
    program = Program()
    seen = []
    for _ in range(2):
        thread = threading.Thread(target=lambda: seen.append(program.train(20).evaluate()))
        thread.start()
        thread.join()
    thread = threading.Thread(target=program.train, args=(20,))
    thread.start()
    thread.join()
    return {"seen": [*seen, program.evaluate(program.saved())], **counts()}


def keeps_its_progress():
    """The loss is linear, so the mean must move by exactly the sum of all steps."""
    model = DistributedDataParallel(nn.Linear(2000, 1, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    start = model.module.weight.detach().clone()
    for step in range(60):
        time.sleep(0.01)
        optimizer.zero_grad()
        model(torch.full((1, 2000), 1.0 + 2 * RANK)).sum().backward()
        optimizer.step()
        if step % 7 == 3 * RANK:
            model.state_dict()
    model.eval()
    moved = start - model.module.weight
    return {"moved": [moved.min().item(), moved.max().item()]} | counts()


def with_statistics():
    module = mlp().insert(1, nn.BatchNorm1d(96))
    module[3] = nn.utils.parametrizations.spectral_norm(module[3])
    program = Program(module).train(80)
    return {"loss": program.evaluate(module.eval()), "buffers": fingerprint(module.buffers())}


def looks_in_every_step():
    program = Program()
    chance = random.Random(RANK)

    def look():
        program.model.eval()
        program.module.state_dict()
        if chance.random() < 0.6:
            program.evaluate()
        program.model.train()

    for epoch in range(3):
        program.train(40, look)
        if epoch == 0:
            early = counts()["pauses"]
        loss = program.evaluate()
    return {"loss": loss, "early": early} | counts()


def swaps_in_other_weights():
    """The program's own weights must be evaluated, on every rank of a machine."""
    program = Program().train(30)
    tensors = [each for layer in program.module for each in layer._parameters.values()]
    stash = [each.data.clone() for each in tensors]
    for each in tensors:
        each.data.zero_()
    swapped = program.evaluate(program.module.eval())
    for each, values in zip(tensors, stash, strict=True):
        each.data.copy_(values)
    restored = program.evaluate()

    program.train(20)
    tensors[-1].data.fill_(5.0)
    one_write = program.evaluate()
    biases = [tensors[-1].tolist()]
    if WRAPPER == "ddp":  # ZeRO's next step undoes such a write, as in the plain program
        program.train(2).evaluate()
        biases.append(tensors[-1].tolist())
    return {"swapped": swapped, "restored": restored, "one write": one_write, "biases": biases}


def rolls_back():
    program = Program().train(10)
    earlier = copy.deepcopy(program.module.state_dict())
    before = program.evaluate()
    trained = program.train(80).evaluate()
    program.module.load_state_dict(earlier)
    loaded = program.evaluate()
    return {"losses": [before, trained, loaded, program.train(1).evaluate()]}


def loads_into_clamped_weights():
    program = Program()
    matrices = [each for each in program.module.parameters() if each.dim() == 2]

    def clamp():
        for each in matrices:
            each.data.clamp_(-0.1, 0.1)

    best = copy.deepcopy(program.train(15, clamp).module.state_dict())
    losses = [program.evaluate(), program.train(60, clamp).evaluate()]
    program.train(10, clamp).module.load_state_dict(best)
    return {"losses": [*losses, program.evaluate()]}


def masks_and_clamps():
    program = Program()
    masked, clamped = (local_tensor(program.module[index].weight.data) for index in (0, 2))
    # It removes whole units, because scattered zeros would end the averaging.
    mask = torch.rand(len(masked), 1, generator=torch.Generator().manual_seed(0)) < 0.5
    mask = mask.to(masked.device).expand_as(masked)

    def constrain():
        masked.mul_(mask)
        clamped.clamp_(-0.05, 0.05)

    losses = [program.train(40, constrain).evaluate(), program.train(40, constrain).evaluate()]
    meets_both = torch.equal(masked != 0, mask) and bool(clamped.abs().max() <= 0.05)
    return {"losses": losses, "meets both": meets_both, **counts()}


def clamps_within_its_step():
    class Projected(torch.optim.AdamW):
        def step(self):
            super().step()
            weight.data.clamp_(-0.05, 0.05)

    program = Program()
    weight = program.module[2].weight
    program.optimizer = Projected(program.model.parameters(), 0.005)
    program.train(60).evaluate()
    return {"is_clamped": bool(weight.abs().max() <= 0.05), **counts()}


def trains_on_without_the_wrapper():
    """The first rank fine-tunes alone, and the second after only the first has paused."""
    program = Program().train(20)
    before = program.evaluate() if RANK == 0 else None
    dist.barrier()
    wrapper, program.model = program.model, program.module
    after = program.train(40).evaluate()
    program.model = wrapper
    return {"before": before, "after": after, "later": program.train(30).evaluate()}


def swaps_and_steps_without_gradients():
    """Lightning's weight averaging does that to update the running statistics."""
    program = Program()
    early = copy.deepcopy(program.train(10).module.state_dict())
    losses = [program.evaluate(), program.train(30).evaluate()]
    program.module.load_state_dict(early)
    program.optimizer.zero_grad()
    program.optimizer.step()
    return {"losses": [*losses, program.evaluate()]}


def unshards():
    program = Program()
    output = program.module[4]
    program.train(30).module.unshard()
    return {"seen": fingerprint([output.weight]), **counts()}


def reads_master_weights():
    program = Program()
    weight = program.module[0].weight
    program.train(30)
    whole = import_deepspeed().utils.safe_get_full_fp32_param(weight)
    return {"seen": fingerprint([whole]), **counts()}


def reads_through_its_modules():
    """Merges and a target network read the weights without evaluating or saving."""
    program = Program()
    seen = []
    for _ in range(3):
        seen.append(fingerprint(program.train(15).module.parameters()))
        layers = [each for each in program.train(15).module.modules() if hasattr(each, "weight")]
        seen.append(fingerprint(each.weight for each in layers))
    return {"seen": seen}


def prunes_again():
    program = Program()
    layer = prune.identity(program.module[2], "weight")
    prune.l1_unstructured(program.train(20).module[2], "weight", 0.3)
    masks = [fingerprint([layer.weight_mask])]
    program.train(20)
    prune.global_unstructured([(layer, "weight")], prune.L1Unstructured, amount=0.3)
    return {"masks": [*masks, fingerprint([layer.weight_mask])]}


def writes_now_and_then():
    program = Program()
    bias = program.module[-1].bias
    losses, biases = [], []
    for epoch in range(4):
        program.train(12).module.eval()
        bias.data.fill_(7.0 + epoch)
        losses.append(program.train(8).evaluate())
        biases.append(bias.mean().item())
    prune.l1_unstructured(program.train(12).module[2], "weight", 0.5)
    return {"losses": [*losses, program.train(12).evaluate()], "biases": biases}


def compiled_step():
    training = Training(steps=20)
    step = torch.compile(training.step, backend="eager")
    for _ in training.steps:
        step()
    return training.result() | counts()


def looks_before_the_backward_pass():
    training = Training(steps=40)
    for step in training.steps:
        loss = training.loss()
        if step % 10 == 9:
            training.model.state_dict()
        training.step(loss)
    return training.result() | counts()


def compiled():
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    module = mlp()
    training = Training(torch.compile(module, backend=backend, fullgraph=True), steps=30)
    for _ in training.steps:
        training.step()
    with torch.no_grad():
        loss = cross_entropy(training.model.module(HELD_OUT[0]), HELD_OUT[1]).item()
    return {"loss": loss, "graphs": len(graphs)} | counts()


def is_killed_in_a_pause():
    program = Program().train(30)
    if RANK == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    torch.save(program.module.state_dict(), "saved.pt")
    program.train(30)


def resumes():
    """Saves at a high rate, and takes exact steps from there, as a plain program would."""
    program = Program(lr=0.02).train(300)
    if RANK == 0:
        torch.save([program.module.state_dict(), program.optimizer.state_dict()], "saved.pt")
    before = program.evaluate()
    program.train(3)
    dist.barrier()
    state = torch.load("saved.pt")
    program.module = mlp()
    program.model = DistributedDataParallel(program.module, mode="exact")
    program.optimizer = torch.optim.AdamW(program.model.parameters())
    program.module.load_state_dict(state[0])
    program.optimizer.load_state_dict(state[1])
    return {"before": before, "after": [program.train(2).evaluate() for _ in range(5)]}


def asserts_equal_averages():
    program = Program()
    weight = program.module[0].weight
    average = weight.detach().clone()
    program.train(30, lambda: average.lerp_(weight.detach(), 0.1))
    first = average.clone()
    dist.broadcast(first, 0)
    assert torch.equal(first, average)
    return {}


if __name__ == "__main__":
    ddp_programs.main(globals()[sys.argv[1]])
