"""Fine-tunes a language model on your texts, together with others who have texts of their own.

    pip install transformers accelerate peft
    python examples/language_model.py mine.txt notes/ [--join TICKET] [--full] [--steps 200] [--save FOLDER]

Texts stay where they are. Without --full, only LoRA matrices are trained and sent: about 2 % of the model. Saves the
members' common model, and prints its loss on the last tenth of your text, before and after.
"""

import argparse
import shlex
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments

from gossip.errors import GossipError
from gossip.torch.hooks import trainer_callback
from gossip.util.text import decode

TOKENS, HELD_OUT_MAX = 128, 64  # of a sample; samples

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("text", type=Path, nargs="+", help="text files, or folders with .txt and .md files")
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="from the Hugging Face Hub, or a folder")
parser.add_argument("--full", action="store_true", help="train all weights, and not LoRA matrices")
parser.add_argument("--steps", type=int, default=200, help="of all machines together")
parser.add_argument("--rate", type=float, help="learning rate: 5e-4, or 5e-5 with --full")
parser.add_argument("--batch", type=int, default=4, help=f"samples of {TOKENS} tokens in a step")
parser.add_argument("--save", metavar="FOLDER", type=Path, help="by default, `model` in this member's run folder")
parser.add_argument("--open-port", action="store_true", help="ask your router to let others in")
parser.add_argument("--meet", metavar="HOST", default="", help="let others in through this meeting point")
given = parser.parse_args()
rate = given.rate or (5e-5 if given.full else 5e-4)
if given.save and given.save.is_file():
    parser.error(f"--save {given.save} is a file; expected a folder")


def read(path: Path) -> str:
    if path.is_dir():
        files = sorted(each for each in path.rglob("[!.]*") if each.is_file())
        texts = [each for each in files if each.suffix.lower() in (".txt", ".md")]
        print(f"{path}: reading {len(texts)} of {len(files)} files, those that end in .txt or .md")
        return "\n\n".join(map(read, texts))
    try:
        return decode(path.read_bytes())
    except (OSError, ValueError) as error:
        raise SystemExit(f"{path}: {getattr(error, 'strerror', error)}") from error


class PrintTicket(TrainerCallback):
    def on_train_begin(self, *_: object, **__: object) -> None:
        swarm = together.swarm
        given.save = given.save or swarm.folder / "model"
        same = f"--model {shlex.quote(given.model)} --rate {rate:g} --batch {given.batch} --steps {swarm.total_steps}"
        same += " --full" if given.full else ""
        print(f"python examples/language_model.py THEIR-TEXT {same} --join {swarm.ticket}", flush=True)


text, names = "\n\n".join(map(read, given.text)), ", ".join(map(str, given.text))
tokenizer = AutoTokenizer.from_pretrained(given.model)
tokens = tokenizer(text, verbose=False)["input_ids"]
samples = [{"input_ids": part, "labels": part} for part in torch.tensor(tokens).split(TOKENS) if len(part) == TOKENS]
if len(samples) < 2:
    raise SystemExit(f"{names}: {len(tokens)} tokens; expected at least {2 * TOKENS}, so add more text")
train, test = samples[: -len(samples) // 10], samples[-len(samples) // 10 :][:HELD_OUT_MAX]

model = AutoModelForCausalLM.from_pretrained(given.model, dtype=torch.float32)
if not given.full:
    torch.manual_seed(0)  # members with the same starting weights send each other only differences
    model = get_peft_model(model, LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"))
together = trainer_callback(
    given.join, has_own_data=True, name="language-model", open_port=given.open_port, meet=given.meet or ()
)
arguments = TrainingArguments(
    "runs/language-model-trainer",
    max_steps=given.steps,
    per_device_train_batch_size=given.batch,
    per_device_eval_batch_size=given.batch,
    learning_rate=rate,
    logging_steps=10,
    save_strategy="no",
    report_to="none",
)
trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=test, callbacks=[together, PrintTicket()])
before = trainer.evaluate()["eval_loss"]
try:
    trainer.train()
except GossipError as error:
    raise SystemExit(f"gossip: {error}") from error
after = trainer.evaluate()["eval_loss"]
(model if given.full else model.merge_and_unload()).save_pretrained(given.save)
tokenizer.save_pretrained(given.save)
print(f"saved the model in {given.save}")
print(f"loss on the end of {names}: {before:.3f} before, {after:.3f} after")
