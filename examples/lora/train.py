"""Three sites fine-tune SmolLM2-135M with LoRA in TRL, to route support tickets to teams.

pip install -e '.[huggingface]' peft trl
python examples/lora/train.py 1                                # prints its ADDRESS
torchrun --standalone --nproc-per-node 2 examples/lora/train.py 2 ADDRESS   # a site of two ranks
python examples/lora/train.py 3 ADDRESS

Each site has the tickets of two teams, and all end with the same adapter for six, in
site-N/adapter. Kill site 2 or 3 and start it again: it resumes. With --alone, a site trains by
itself, for comparison.
"""

import argparse
import random
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig
from transformers.trainer_utils import get_last_checkpoint
from trl import SFTConfig, SFTTrainer

from p2pfl_torrent import HuggingFaceCallback

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROUNDS, STEPS = 4, 5
TEAMS = {
    "billing": ["my invoice is wrong", "I was charged twice", "my card was declined"],
    "shipping": ["my parcel is late", "the box arrived damaged", "the courier lost my order"],
    "accounts": ["I forgot my password", "I cannot log in", "my profile is locked"],
    "hardware": ["the screen is cracked", "the battery drains", "a key is stuck"],
    "network": ["the wifi drops", "my router is offline", "the VPN is slow"],
    "legal": ["I want my data erased", "the contract is unclear", "you copied my photo"],
}


def tickets(teams: list[str], openings: list[str]) -> Dataset:
    """Stands for a site's own data."""
    rows = [
        {"prompt": f"{opening} {problem}. Team:", "completion": f" {team}"}
        for team in teams
        for problem in TEAMS[team]
        for opening in openings
    ]
    random.Random(0).shuffle(rows)
    return Dataset.from_list(rows)


parser = argparse.ArgumentParser()
parser.add_argument("site", type=int, choices=(1, 2, 3))
parser.add_argument("bootstrap", nargs="*")
parser.add_argument("--alone", action="store_true")
options = parser.parse_args()
folder = Path(f"{'alone' if options.alone else 'site'}-{options.site}")
folder.mkdir(exist_ok=True)

trainer = SFTTrainer(
    MODEL,
    SFTConfig(
        str(folder),
        max_steps=ROUNDS * STEPS,
        save_steps=STEPS,
        save_total_limit=1,
        per_device_train_batch_size=4,
        learning_rate=3e-3,
        report_to="none",
        use_cpu=True,  # on GPUs, remove these three lines
        bf16=False,
        gradient_checkpointing=False,
    ),
    train_dataset=tickets(list(TEAMS)[options.site - 1 :: 3], ["Hi,", "Help,", "Urgent:", "Again"]),
    eval_dataset=tickets(list(TEAMS), ["Sorry, but"]),
    peft_config=LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM"),
)
config = {
    "federate": {"client_num": 3, "total_round_num": ROUNDS, "join_timeout": 600},
    "network": {"bootstrap": options.bootstrap},
    "storage": {"state_dir": folder / "state"},
}
callback = HuggingFaceCallback(config, steps_per_round=STEPS, on_address=print)
if not options.alone:
    trainer.add_callback(callback)
trainer.train(resume_from_checkpoint=get_last_checkpoint(folder))
trainer.save_model(str(folder / "adapter"))

loss = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    for report in callback.reports:
        received = f"{report.bytes_payload:,} bytes received"
        print(f"round {report.round}: {received}, model {report.model_hash[:16]}")
    print(f"held-out loss {loss:.3f}")
