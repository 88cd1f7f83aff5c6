"""A site without ``state_dir``, for tests that end it and repeat its command.

It takes the first site's address, if any, as an argument. With ``--resume=N`` it has done N steps.
Before each step it prints the step and follows an order from its standard input. Site n adds n to
its weight in each step.
"""

import os
import signal
import sys
import warnings
from pathlib import Path

import torch

from p2pfl_torrent import agree, attach

ROUNDS = 4


def number_in(name):
    file = Path(os.environ["TMPDIR"], name)
    return int(file.read_text()) if file.exists() else 1


def train(number, address, config, options):
    model = torch.nn.Linear(number_in("width"), 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    site = attach(
        model,
        address,
        config=config,
        num_samples=number_in("samples"),
        steps_done=int(options.get("--resume", 0)),
        total_steps=ROUNDS,
        rounds=ROUNDS,
        show_progress="SHOWS_PROGRESS" in os.environ,
    )
    while not site.is_finished:
        print("round", site.steps_done + 1, flush=True)
        order = input()
        if order == "raise":
            raise RuntimeError("a bug")
        if order == "exit":
            sys.exit()
        if order == "break":
            return
        model.weight.data += number
        if "--checkpoint" in options:
            Path(options["--checkpoint"]).write_text(str(site.steps_done))
        site.step()
    print("model", model.weight.mean().item(), flush=True)


def main():
    warnings.showwarning = lambda message, *where: print(message, file=sys.stderr, flush=True)
    if "HANDLES_SIGTERM" in os.environ:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    options = dict(each.split("=") for each in sys.argv[1:] if each.startswith("--"))
    number = int(options.get("--site") or os.environ["SITE"])
    address = [each for each in sys.argv[1:] if not each.startswith("--")]
    config = {"peers": int(os.environ.get("PEERS", 2))}
    swarm = address, config
    for trial in range(1, 1 + int(os.environ.get("TRIALS", 1))):
        if "AGREES" in os.environ and (trial == 1 or os.environ["AGREES"] == "each"):
            common = agree(address, sums={"n": number * trial}, config=config, show_progress=False)
            print("sum", common.sums["n"], flush=True)
            swarm = None, common.config
        for name in options.keys() & {"--settings", "--checkpoint"}:
            Path(options[name]).read_text()
        try:
            train(number, *swarm, options)
        except RuntimeError:
            if "CATCHES" not in os.environ:
                raise


if __name__ == "__main__":
    main()
