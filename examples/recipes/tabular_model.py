"""PyTorch Tabular, which numbers categories as it meets them, and fits a scaler to its data.

python tabular_model.py 1             # reads table-1.csv, and prints its ADDRESS
python tabular_model.py 2 ADDRESS     # reads table-2.csv, in another terminal

The callback also needs the package lightning.
"""

import sys

import numpy as np
import pandas as pd
from pytorch_tabular import TabularModel
from pytorch_tabular.config import DataConfig, OptimizerConfig, TrainerConfig
from pytorch_tabular.models import CategoryEmbeddingModelConfig

from p2pfl_torrent import LightningCallback, agree

NUMBERS, TEXTS, TARGET = ["age", "pressure"], ["ward", "drug"], ["outcome"]
number, address = int(sys.argv[1]), sys.argv[2:]
frame = pd.read_csv(f"table-{number}.csv")
train, validation = frame[100:], frame[:100]
model = TabularModel(
    data_config=DataConfig(target=TARGET, continuous_cols=NUMBERS, categorical_cols=TEXTS),
    model_config=CategoryEmbeddingModelConfig(task="classification", layers="32-16"),
    optimizer_config=OptimizerConfig(),
    trainer_config=TrainerConfig(
        max_epochs=20,
        early_stopping=None,
        checkpoints=None,
        load_best=False,  # or each site would end with a checkpoint of its own choice
        progress_bar="none",
        trainer_kwargs={"default_root_dir": f"logs-{number}"},  # or two sites may share a log
    ),
    verbose=False,
)

# The encoders are fitted to made-up rows with the agreed categories, means and deviations.
# Their number must be even, and at least that of the categories in any column.
common = agree(address, names=dict(frame[TEXTS + TARGET]), table=train[NUMBERS])
rows = pd.DataFrame({key: np.resize(names, 1000) for key, names in common.names.items()})
rows[common.columns] = common.mean + np.resize([-1, 1], (len(rows), 1)) * common.deviation
data = model.prepare_dataloader(rows, validation)
network = model.prepare_model(data)
data.train_dataset = data.prepare_inference_dataloader(train).dataset

model.train(network, data, callbacks=[LightningCallback(config=common.config)])
model.save_model(f"model-{number}", inference_only=True)
