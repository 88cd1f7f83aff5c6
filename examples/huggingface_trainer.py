"""Two peers train a small GPT-2 in the Trainer of Hugging Face's transformers.

pip install -e '.[huggingface]'
python examples/huggingface_trainer.py 1             # prints its ADDRESS
python examples/huggingface_trainer.py 2 ADDRESS     # in another terminal

For a program of your own, add only the callback.
"""

import sys
import tempfile
from pydoc_data.topics import topics

from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from p2pfl_torrent import HuggingFaceCallback

EPOCHS, WINDOW = 3, 32

place, address = int(sys.argv[1]), sys.argv[2:]
text = "".join(topics[name] for name in sorted(topics)).encode("ascii", "replace")
windows = [list(text[start : start + WINDOW]) for start in range(0, 8192, WINDOW)]
data = [{"input_ids": window, "labels": window} for window in windows[place % 2 :: 2]]

model = GPT2LMHeadModel(
    GPT2Config(vocab_size=128, n_positions=WINDOW, n_embd=64, n_layer=2, n_head=4)
)
with tempfile.TemporaryDirectory() as folder:
    arguments = TrainingArguments(
        folder,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=16,
        learning_rate=3e-3,
        logging_steps=8,
        report_to="none",
        use_cpu=True,
    )
    callback = HuggingFaceCallback(address=address)  # averages several times in an epoch
    Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
    for report in callback.reports:
        print(f"round {report.round}: model {report.model_hash[:16]}")
