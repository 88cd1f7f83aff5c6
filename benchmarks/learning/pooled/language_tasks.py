"""Tasks on text: Python's library, Shakespeare's plays, and questions to a bank."""

import csv
import re
import sysconfig
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.learning.pooled.task_definition import (
    SiteTask,
    adamw,
    by_site,
    select,
    share_out,
    stored,
)
from benchmarks.learning.tasks import Samples

PACKAGES = ("asyncio", "email", "pydoc_data", "xml", "unittest", "logging")
CONTEXT = 8  # characters from which the next one is predicted
PASSAGE = 108  # characters that are all training text or all test text
PLAY_STARTS = (0, 5953, 11698, 15600, 20333, 24848, 29644, 34193, 38565)  # lines of tinyshakespeare
WINDOW = 16  # characters or tokens that a causal Transformer reads
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"  # on Hugging Face
LANGUAGE_MODEL = "EleutherAI/pythia-14m"


def text(sizes: Sequence[int], data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the next character of Python's library, of which each site has another package."""
    train = []
    test = []
    for package, count in zip(PACKAGES, share_out(sizes, 600), strict=True):
        source = _source(package)
        passages = torch.tensor(list(source[:100_000])).clamp(max=127).unfold(0, PASSAGE, PASSAGE)
        passages = passages[rng.permutation(len(passages))]
        train.append(_windows(passages[:count]))
        test.append(_windows(passages[count : count + 100]))
    model = nn.Sequential(
        *(nn.Embedding(128, 12), nn.Flatten(), nn.Linear(12 * CONTEXT, 96)),
        *(nn.LayerNorm(96), nn.ReLU(), nn.Linear(96, 128)),
    )
    return SiteTask(train, test, model, adamw(5e-3), 3, 96)


def plays(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the next characters of nine plays, one at each site, for a small Transformer."""
    script, sites, is_test = _shakespeare(data)
    characters = _numbered(list(script))
    places = torch.arange(len(script)).unfold(0, WINDOW + 1, 3 * WINDOW)
    places = places[is_test[places[:, 0]] == is_test[places[:, -1]]]
    samples = Samples(characters[places[:, :-1]], characters[places[:, 1:]])
    parts = by_site(samples, sites[places[:, 0]], is_test[places[:, 0]])
    return SiteTask(*parts, CharacterTransformer(len(set(script))), adamw(1e-2), 3, 24)


def words(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the letter that follows two words of a play. Most rows of the embedding are rare."""
    script, sites, is_test = _shakespeare(data)
    matches = list(re.finditer(r"\w+|\S", script.lower()))
    tokens = _numbered([match[0] for match in matches])
    initials = _numbered([match[0][0] for match in matches])
    triples = torch.arange(len(matches)).unfold(0, 3, 3)
    places = torch.tensor([match.start() for match in matches])[triples[:, 2]]
    samples = Samples(tokens[triples[:, :2]], initials[triples[:, 2]])
    table = nn.Embedding(int(tokens.max()) + 1, 8)
    nn.init.normal_(table.weight, std=0.1)
    head = nn.Linear(64, int(initials.max()) + 1)
    model = nn.Sequential(table, nn.Flatten(), nn.Linear(16, 64), nn.ReLU(), head)
    return SiteTask(*by_site(samples, sites[places], is_test[places]), model, adamw(1e-2), 2, 128)


def bank(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return Banking77's short questions for MiniLM's last layer. Five sites differ in topics."""
    from transformers import AutoModel, AutoTokenizer

    questions, topics = _banking(data)
    encoder = AutoModel.from_pretrained(ENCODER).eval()

    def encode() -> dict[str, Tensor]:
        tokens = AutoTokenizer.from_pretrained(ENCODER)(
            questions, padding=True, return_tensors="pt"
        )
        is_short = tokens.attention_mask.sum(1) <= 12
        states = []
        for batch in tokens.input_ids[is_short, :12].split(100):
            mask = batch != encoder.config.pad_token_id
            output = encoder(batch, mask, output_hidden_states=True)
            states.append(output.hidden_states[-2] * mask.unsqueeze(2))
        return {"x": torch.cat(states), "y": _numbered(topics)[is_short]}

    samples = Samples(**stored(data, "banking-features", encode))
    shares = rng.dirichlet((0.8, 0.4, 0.25, 0.2, 0.1), len(set(topics)))
    sites = torch.tensor(rng.multinomial(1, shares[samples.y.numpy()]).argmax(1))
    parts = by_site(samples, sites, torch.tensor(rng.random(len(samples)) < 0.3))
    head = nn.Linear(encoder.config.hidden_size, len(shares))
    return SiteTask(*parts, LastLayer(encoder.encoder.layer[-1], head), adamw(1e-3), 3, 16)


def lora(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the next tokens of plays, bank questions and Python, for Pythia with LoRA."""
    from transformers import AutoTokenizer

    sources = (_shakespeare(data)[0], "\n".join(_banking(data)[0]), _source("asyncio").decode())
    tokenizer = AutoTokenizer.from_pretrained(LANGUAGE_MODEL)
    tested = 300
    drawn = []
    for source, count in zip(sources, (400, 250, 150), strict=True):
        windows = torch.tensor(tokenizer.encode(source[:200_000])).unfold(0, WINDOW + 1, WINDOW + 1)
        drawn.append(windows[rng.choice(len(windows), tested + count, replace=False)])
    vocabulary = torch.unique(torch.cat(drawn))
    renumbered = [torch.searchsorted(vocabulary, windows) for windows in drawn]
    parts = [Samples(windows[:, :-1], windows[:, 1:]) for windows in renumbered]
    train = [select(part, slice(tested, None)) for part in parts]
    test = [select(part, slice(tested)) for part in parts]
    return SiteTask(train, test, AdaptedLanguageModel(vocabulary), adamw(3e-3), 2, 8)


class CharacterTransformer(nn.Module):
    """One causal Transformer layer with learned positions."""

    def __init__(self, characters: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(characters, 32)
        self.positions = nn.Parameter(0.1 * torch.randn(WINDOW, 32))
        self.layer = nn.TransformerEncoderLayer(32, 2, 96, 0.0, batch_first=True, norm_first=True)
        self.head = nn.Linear(32, characters)
        self._mask = nn.Transformer.generate_square_subsequent_mask(WINDOW)

    def forward(self, x: Tensor) -> Tensor:
        """int64 [n, WINDOW] -> logits [n, characters, WINDOW]."""
        states = self.layer(self.embedding(x) + self.positions, self._mask, is_causal=True)
        return self.head(states).mT  # type: ignore[no-any-return]


class LastLayer(nn.Module):
    """A layer of BERT, and a head on the mean of its tokens."""

    def __init__(self, layer: nn.Module, head: nn.Module) -> None:
        super().__init__()
        self.layer = layer
        self.head = head

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, tokens, width], with zeros for padding -> logits [n, classes]."""
        is_token = x.any(2, keepdim=True)
        states = self.layer(x, torch.where(is_token, 0.0, -torch.inf).mT.unsqueeze(1))
        if isinstance(states, tuple):  # transformers 4
            states = states[0]
        return self.head((states * is_token).sum(1) / is_token.sum(1))  # type: ignore[no-any-return]


class AdaptedLanguageModel(nn.Module):
    """Pythia with peft's LoRA in the attention of all layers.

    It keeps only the tokens in ``vocabulary``, since the others' logits would take most of a step.
    """

    def __init__(self, vocabulary: Tensor) -> None:
        from peft import LoraConfig, inject_adapter_in_model
        from transformers import AutoModelForCausalLM

        super().__init__()
        model: Any = AutoModelForCausalLM.from_pretrained(LANGUAGE_MODEL, dtype=torch.float32)
        for table in (model.get_input_embeddings(), model.get_output_embeddings()):
            table.weight = nn.Parameter(table.weight[vocabulary])
        config = LoraConfig(r=8, lora_alpha=16, target_modules=["query_key_value"])
        self.adapted = inject_adapter_in_model(config, model)

    def forward(self, x: Tensor) -> Tensor:
        """int64 [n, tokens] -> logits [n, vocabulary, tokens]."""
        return self.adapted(x, use_cache=False).logits.mT  # type: ignore[no-any-return]


def _source(package: str) -> bytes:
    files = sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py"))
    return b" ".join(word for file in files for word in file.read_bytes().split())


def _shakespeare(data: Path) -> tuple[str, Tensor, Tensor]:
    """Return the text, each character's play, and whether the character is for testing."""
    lines = (data / "tinyshakespeare" / "input.txt").read_text("utf-8").splitlines(keepends=True)
    lengths = [sum(map(len, lines[a:b])) for a, b in pairwise((*PLAY_STARTS, len(lines)))]
    passages = torch.cat([torch.arange(length) // 2000 for length in lengths])
    return "".join(lines), torch.repeat_interleave(torch.tensor(lengths)), passages % 5 == 4


def _banking(data: Path) -> tuple[list[str], list[str]]:
    """Return the questions and their topics."""
    with (data / "banking_data" / "train.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    return [row["text"] for row in rows], [row["category"] for row in rows]


def _numbered(values: Sequence[str]) -> Tensor:
    numbers = {value: number for number, value in enumerate(sorted(set(values)))}
    return torch.tensor([numbers[value] for value in values])


def _windows(passages: Tensor) -> Samples:
    windows = passages.unfold(1, CONTEXT + 1, 1).flatten(0, 1)
    return Samples(windows[:, :-1], windows[:, -1])
