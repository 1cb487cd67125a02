"""Fine-tunes SmolLM2-135M-Instruct with LoRA and TRL to describe the functions of Python's standard
library.

TRL uses DistributedDataParallel when `lasgd run` starts this program on several machines:

lasgd run --machines 2 -- python finetune_lora.py
    saves the adapter to smollm-lora/ on this machine
lasgd run --join INVITATION -- python finetune_lora.py

Repeat the same commands to resume. See docs/how-to/lasgd-run.md.
"""

import argparse
import importlib
import inspect

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers.trainer_utils import get_last_checkpoint
from trl import SFTConfig, SFTTrainer

MODULES = (
    "ast calendar codecs difflib heapq inspect itertools math operator os os.path random re shutil "
    "statistics time"
)


def conversations():
    """Yields a question about each documented function, and the first line of its docstring as the
    answer.
    """
    for module in MODULES.split():
        for name, function in inspect.getmembers(
            importlib.import_module(module), inspect.isroutine
        ):
            if not name.startswith("_") and (docstring := inspect.getdoc(function)):
                yield {
                    "prompt": [{"role": "user", "content": f"What does {module}.{name} do?"}],
                    "completion": [{"role": "assistant", "content": docstring.splitlines()[0]}],
                }


parser = argparse.ArgumentParser()
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--batch-size", type=int, default=4)
parser.add_argument("--steps", type=int, default=-1, help="default: two epochs")
options = parser.parse_args()

# the same on all machines
data = Dataset.from_list(list(conversations())).train_test_split(test_size=8, seed=0)
trainer = SFTTrainer(
    model=options.model,
    peft_config=LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"),
    args=SFTConfig(
        "smollm-lora",
        num_train_epochs=2,
        max_steps=options.steps,
        per_device_train_batch_size=options.batch_size,
        learning_rate=1e-3,
        eval_strategy="steps",
        eval_steps=20,
        eval_on_start=True,
        logging_steps=5,
        save_steps=20,
        save_total_limit=2,
        save_on_each_node=True,  # the machines share no folder from which to resume
        use_cpu=not torch.cuda.is_available(),
        bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(),
        report_to="none",
    ),
    train_dataset=data["train"],
    eval_dataset=data["test"],
)
# None on the first start
trainer.train(resume_from_checkpoint=get_last_checkpoint(trainer.args.output_dir))
trainer.save_model()
