"""Two sites fine-tune a pretrained text encoder with LoRA, in a loop with a `Peer`.

pip install -e '.[huggingface]' peft
python examples/lora/fine_tune.py north              # prints its ADDRESS
python examples/lora/fine_tune.py south ADDRESS      # in another terminal
p2pfl-torrent export north/state north/adapter/adapter_model.safetensors

The model routes support tickets to four teams, and each site has the tickets of only two.
Kill a site and repeat its command: it resumes.
"""

import sys

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from p2pfl_torrent import Peer

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
PROBLEMS = {
    "billing": ["my invoice is wrong", "I was charged twice", "my card was declined"],
    "shipping": ["my parcel is late", "the box arrived damaged", "the courier lost my order"],
    "accounts": ["I forgot my password", "I cannot log in", "my profile is locked"],
    "network": ["the wifi drops", "my router is offline", "the VPN is slow"],
}
TEAMS = list(PROBLEMS)
TEAMS_AT = {"north": TEAMS[:2], "south": TEAMS[2:]}

site, *address = sys.argv[1:]
tokenizer = AutoTokenizer.from_pretrained(MODEL)
base = AutoModelForSequenceClassification.from_pretrained(MODEL, id2label=dict(enumerate(TEAMS)))
model = get_peft_model(base, LoraConfig(r=8, task_type="SEQ_CLS"))  # this freezes the base
model.peft_config["default"].save_pretrained(f"{site}/adapter")
optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=3e-3)


def tickets(teams: list[str], opening: str) -> dict[str, torch.Tensor]:
    """Return a batch that stands for a site's own data."""
    texts = [f"{opening} {problem}." for team in teams for problem in PROBLEMS[team]]
    labels = [TEAMS.index(team) for team in teams for _ in PROBLEMS[team]]
    return {**tokenizer(texts, padding=True, return_tensors="pt"), "labels": torch.tensor(labels)}


batches = [tickets(TEAMS_AT[site], opening) for opening in ("Hi,", "Help,", "Urgent:", "Again")]
held_out = tickets(TEAMS, "Sorry, but")


def evaluate(model: torch.nn.Module) -> dict[str, float]:
    """Score the model on the tickets of all teams."""
    model.eval()  # the peer restores the mode afterwards
    with torch.no_grad():
        chosen = model(**held_out).logits.argmax(dim=1)
    return {"accuracy": (chosen == held_out["labels"]).float().mean().item()}


settings = {
    "site": site,
    "address": address,
    "peers": 2,
    "rounds": 10,
    "state_dir": f"{site}/state",
}
model.train()
with Peer(settings, model, evaluate=evaluate, on_address=print, show_progress=True) as peer:
    for _ in peer.rounds():
        for done, batch in enumerate(batches, 1):
            loss = model(**batch).loss
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            peer.progress(done, len(batches), loss.item())
        samples = sum(len(batch["labels"]) for batch in batches)
        peer.exchange(samples, {"loss": loss.item()})
print(f"accuracy {evaluate(model)['accuracy']:.3f}")
