"""Two peers teach a small Transformer to write like Python's manual, each from half of it.

python examples/text_transformer.py 1             # prints its ADDRESS
python examples/text_transformer.py 2 ADDRESS     # in another terminal

The text is what `help("while")` and its like print, so nothing is downloaded. Sixty steps give
letters in the right proportions; two thousand give words.
"""

import sys
from pydoc_data.topics import topics

import torch
from torch import nn

import p2pfl_torrent

STEPS, BATCH = 60, 16
WINDOW, WIDTH, LAYERS, HEADS = 32, 64, 2, 4

place, address = int(sys.argv[1]), sys.argv[2:]
text = "".join(topics[name] for name in sorted(topics)).encode("ascii", "replace")
letters = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()
half = len(letters) // 2
mine = letters[:half] if place % 2 else letters[half:]


class Writer(nn.Module):
    """Predicts the next letter at each position of a window."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(128, WIDTH)
        self.places = nn.Embedding(WINDOW, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, LAYERS)
        self.out = nn.Linear(WIDTH, 128)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return scores of the shape [batch, letters, 128]."""
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        hidden = self.letters(x) + self.places(torch.arange(x.shape[1]))
        return self.out(self.layers(hidden, mask=mask, is_causal=True))


@torch.no_grad()
def write(model: nn.Module, start: str, count: int) -> str:
    """Continue a text, letter by letter."""
    written = torch.tensor([list(start.encode())])
    for _ in range(count):
        chances = model(written[:, -WINDOW:])[:, -1].softmax(-1)
        written = torch.cat((written, chances.multinomial(1)), dim=1)
    return bytes(written[0].tolist()).decode("ascii", "replace")


model = Writer()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
site = p2pfl_torrent.attach(
    model, address, num_samples=len(mine), total_steps=STEPS, steps_per_round=20
)
for _ in range(STEPS):
    starts = torch.randint(len(mine) - WINDOW - 1, (BATCH, 1))
    windows = mine[starts + torch.arange(WINDOW + 1)]
    scores = model(windows[:, :-1])
    loss = nn.functional.cross_entropy(scores.flatten(0, 1), windows[:, 1:].flatten())
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    site.step(loss)
for report in site.reports:
    print(f"round {report.round}: model {report.model_hash[:16]}")
print(write(model, "The statement ", 200))
