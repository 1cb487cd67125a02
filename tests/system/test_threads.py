"""Nothing depends on which thread runs a hook or a finalizer."""

import ast
import contextlib
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

import lasgd
from helpers import alone
from lasgd.system import threads
from lasgd.system.threads import TrainingThread, call_when_collected, calling_thread
from simulated_devices import on_devices

ROOT = Path(lasgd.__file__).parent
RESERVED = {
    "threading": {"current_thread", "get_ident", "get_native_id", "local", "main_thread"},
    "_thread": {"get_ident", "get_native_id"},
    "sys": {"_current_frames"},
    "weakref": {"finalize"},
}


def find_violations(source: str) -> list[str]:
    """Returns what asks for the current thread, inherits from it, or is a finalizer."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(ast.Name(module), name) if name in RESERVED.get(module, ()):
                found.append(name)
            case ast.ImportFrom(module, aliases):
                found += [each.name for each in aliases if each.name in RESERVED.get(module, ())]
            case ast.FunctionDef("__del__"):
                found.append("__del__")
            case ast.Call(ast.Attribute(ast.Name("weakref"), "ref" | "proxy"), [_, _]):
                found.append("a weak reference with a callback")
            # It would be a daemon only if autograd's thread has created it.
            case ast.Call(ast.Attribute(_, "Thread") | ast.Name("Thread"), _, keywords):
                if "daemon" not in {each.arg for each in keywords}:
                    found.append("a thread without `daemon`")
    return found


def test_one_module_alone_asks_for_the_current_thread_or_creates_finalizers():
    paths = set(ROOT.rglob("*.py")) - {Path(threads.__file__)}
    found = {path: find_violations(path.read_text(encoding="utf-8")) for path in paths}
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "source",
    [
        "owner = threading.get_ident()",
        "from threading import current_thread",
        "class State(threading.local): ...",
        "weakref.finalize(model, close)",
        "weakref.ref(model, close)",
        "def __del__(self): ...",
        "threading.Thread(target=run)",
    ],
)
def test_the_search_finds_a_violation(source):
    assert find_violations(source)


def test_the_thread_that_has_claimed_last_is_the_training_thread():
    thread = TrainingThread()
    barrier = threading.Barrier(2, timeout=60)

    def train():
        thread.claim()
        barrier.wait()
        barrier.wait()
        return thread.is_calling

    with ThreadPoolExecutor(1) as other:
        assert thread.is_calling and not other.submit(lambda: thread.is_calling).result()
        training = other.submit(train)
        barrier.wait()
        is_main_training, frame = thread.is_calling, thread.read_frame()
        barrier.wait()
        assert training.result() and not is_main_training and frame is not None


def test_the_main_thread_succeeds_a_training_thread_that_has_ended():
    thread = TrainingThread()
    with ThreadPoolExecutor(1) as other:
        other.submit(thread.claim).result()
    assert thread.is_calling


def test_the_main_thread_succeeds_a_worker_of_a_pool_as_soon_as_its_task_has_returned():
    thread = TrainingThread()
    with ThreadPoolExecutor(1) as pool:
        for _ in range(200):
            pool.submit(thread.claim).result()
            assert thread.is_calling
        assert pool.submit(lambda: thread.is_calling).result()


@on_devices("cpu", "cuda")
def test_a_backward_pass_neither_is_the_training_thread_nor_becomes_it(device):
    earlier = TrainingThread()
    created = []
    answers = []

    def hook(*_):
        earlier.claim()
        created.append(TrainingThread())
        answers.extend([earlier.is_calling, created[-1].is_calling])

    weight = torch.ones(1, device=device, requires_grad=True)
    weight.register_hook(hook)
    weight.register_hook(lambda _: torch.autograd.Variable._execution_engine.queue_callback(hook))
    weight.sum().backward()
    assert answers == [False] * 4
    assert all(each.is_calling for each in [earlier, *created])


@on_devices("cpu", "cuda", "mps")
def test_an_optimizer_may_step_within_the_backward_pass_under_attach(device):
    model = torch.nn.Linear(4, 1, bias=False).to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def step(_):
        optimizer.step()
        optimizer.zero_grad()
        # On MPS, another thread would wait here for the training thread, which waits for this hook.
        averaging.runtime.replica.reader.wait_on_host([model.weight], timeout_s=1.0)

    model.weight.register_post_accumulate_grad_hook(step)
    averaging = alone(model, optimizer)
    with contextlib.closing(averaging):
        for _ in range(5):
            model(torch.ones(1, 4).to(device)).square().sum().backward()
        assert averaging.runtime.counters.local_steps == 5


def test_a_finalizer_has_no_calling_thread():
    answers = []
    call_when_collected(threading.Event(), lambda: answers.append(calling_thread()))
    gc.collect()
    assert answers == [None]
    assert calling_thread() is threading.current_thread()


def test_asking_on_another_thread_keeps_nothing_of_the_caller_alive():
    thread = TrainingThread()

    def ask():
        tensor = torch.ones(1)
        assert thread.is_other_calling and thread.read_frame()
        return weakref.ref(tensor)

    gc.disable()
    try:
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(ask).result()() is None
    finally:
        gc.enable()
