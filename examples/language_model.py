"""Fine-tunes a language model on your texts, together with others who have texts of their own.

    pip install transformers accelerate peft
    python examples/language_model.py mine.txt notes/ [--join TICKET] [--full] [--steps 200] [--save FOLDER]

Your texts never leave your machine. The script prints a ticket, the secret text with which other machines join. Without
--full, only LoRA matrices are trained and sent: about 2 % of the model. The script saves the jointly trained model, and
prints its loss on the last tenth of your text, before and after training.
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

TOKENS = 128  # length of a sample
HELD_OUT_MAX = 64  # the most samples used for evaluation

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("text", type=Path, nargs="+", help="text files, or folders with .txt and .md files")
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="from the Hugging Face Hub, or a folder")
parser.add_argument("--full", action="store_true", help="train all weights, and not LoRA matrices")
parser.add_argument("--steps", type=int, default=200, help="steps that one machine would make")
parser.add_argument("--rate", type=float, help="learning rate for one machine: 5e-4, or 5e-5 with --full")
parser.add_argument("--batch", type=int, default=4, help=f"samples of {TOKENS} tokens in a step")
parser.add_argument("--save", metavar="FOLDER", type=Path, help="by default, `model` in this run's folder")
parser.add_argument("--open-port", action="store_true", help="ask your router to forward a port for peers")
parser.add_argument("--meet", metavar="HOST", default="", help="accept peers through this `gossip meet` server")
args = parser.parse_args()
rate = args.rate or (5e-5 if args.full else 5e-4)
if args.save and args.save.is_file():
    parser.error(f"--save {args.save} is a file; expected a folder")


def read(path: Path) -> str:
    if path.is_dir():
        files = sorted(file for file in path.rglob("[!.]*") if file.is_file())
        texts = [file for file in files if file.suffix.lower() in (".txt", ".md")]
        print(f"{path}: reading {len(texts)} of {len(files)} files, those that end in .txt or .md")
        return "\n\n".join(map(read, texts))
    try:
        return decode(path.read_bytes())
    except (OSError, ValueError) as error:
        raise SystemExit(f"{path}: {getattr(error, 'strerror', error)}") from error


class PrintTicket(TrainerCallback):
    def on_train_begin(self, *_: object, **__: object) -> None:
        swarm = gossip_callback.swarm
        args.save = args.save or swarm.folder / "model"
        shared_options = (
            f"--model {shlex.quote(args.model)} --rate {rate:g} --batch {args.batch} --steps {swarm.total_steps}"
        )
        shared_options += " --full" if args.full else ""
        print(f"python examples/language_model.py THEIR-TEXT {shared_options} --join {swarm.ticket}", flush=True)


text = "\n\n".join(map(read, args.text))
names = ", ".join(map(str, args.text))
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = tokenizer(text, verbose=False)["input_ids"]
samples = [{"input_ids": part, "labels": part} for part in torch.tensor(tokens).split(TOKENS) if len(part) == TOKENS]
if len(samples) < 2:
    raise SystemExit(f"{names}: {len(tokens)} tokens; expected at least {2 * TOKENS}, so add more text")
train = samples[: -len(samples) // 10]
test = samples[-len(samples) // 10 :][:HELD_OUT_MAX]

model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
if not args.full:
    torch.manual_seed(0)  # if all machines start from the same weights, a joining machine downloads only the changes
    model = get_peft_model(model, LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"))
gossip_callback = trainer_callback(
    args.join,
    has_own_data=True,
    name="language-model",
    open_port=args.open_port,
    meet=args.meet or (),
)
training_args = TrainingArguments(
    "runs/language-model-trainer",
    max_steps=args.steps,
    per_device_train_batch_size=args.batch,
    per_device_eval_batch_size=args.batch,
    learning_rate=rate,
    logging_steps=10,
    save_strategy="no",
    report_to="none",
)
trainer = Trainer(
    model, training_args, train_dataset=train, eval_dataset=test, callbacks=[gossip_callback, PrintTicket()]
)
before = trainer.evaluate()["eval_loss"]
try:
    trainer.train()
except GossipError as error:
    raise SystemExit(f"gossip: {error}") from error
after = trainer.evaluate()["eval_loss"]
(model if args.full else model.merge_and_unload()).save_pretrained(args.save)
tokenizer.save_pretrained(args.save)
print(f"saved the model in {args.save}")
print(f"loss on the end of {names}: {before:.3f} before, {after:.3f} after")
