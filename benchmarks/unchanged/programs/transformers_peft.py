"""Transformers' Trainer, with LoRA on a frozen language model."""

import peft
import tasks
import transformers

options = tasks.parse_options()
tokens = tasks.markov_tokens(options.samples + 500)
rows = [{"input_ids": row, "labels": row} for row in tokens]
sizes = {
    "n_positions": tasks.CONTEXT,
    "n_embd": 32,
    "n_layer": 1,
    "n_head": 2,
    "initializer_range": 0.2,
}
config = transformers.GPT2Config(
    vocab_size=tasks.VOCABULARY, bos_token_id=0, eos_token_id=0, **sizes
)
lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", fan_in_fan_out=True)
model = peft.get_peft_model(transformers.GPT2LMHeadModel(config), lora)


class PaddedTrainer(transformers.Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        if model.training:
            tasks.pad(options, len(inputs["labels"]))
        return super().compute_loss(model, inputs, *args, **kwargs)


arguments = transformers.TrainingArguments(
    "output",
    per_device_train_batch_size=options.batch_size,
    per_device_eval_batch_size=250,
    num_train_epochs=options.epochs,
    learning_rate=0.01,
    eval_strategy="epoch",
    save_strategy="epoch",
    seed=options.seed,
    report_to=[],
    disable_tqdm=True,
    use_cpu=True,
)
datasets = {"train_dataset": rows[: options.samples], "eval_dataset": rows[options.samples :]}
trainer = PaddedTrainer(model, arguments, **datasets)
trainer.train()
trainer.save_model("output/final")
tasks.write_result(loss=trainer.evaluate()["eval_loss"])
